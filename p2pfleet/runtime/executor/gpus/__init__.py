"""Give the language models of trusted publishers to native GPUs (``protocol/native-gpu.md``)."""
