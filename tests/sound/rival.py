"""Transcribe with faster-whisper, greedily and on one thread. This runs in its own environment.

``python rival.py MODEL FILE PRECISION BATCH LANGUAGE`` prints the text, and the processor time
without loading. ``BATCH`` 0 is its sequential mode, and any other its batched pipeline with Silero
VAD. ``best`` is sequential, with that detector, beam search and retries at higher temperatures. An
empty ``LANGUAGE`` is detected in each window.
"""

import json
import sys
import time

import faster_whisper

if __name__ == "__main__":
    folder, file, precision, batch, language = sys.argv[1:]
    model = faster_whisper.WhisperModel(folder, "cpu", compute_type=precision, cpu_threads=1)
    options = {"beam_size": 1, "temperature": 0, "without_timestamps": False}
    options |= {"language": language} if language else {"multilingual": True}
    if batch == "best":
        options |= {"vad_filter": True}
        del options["beam_size"], options["temperature"]
    elif int(batch):
        model, options["batch_size"] = faster_whisper.BatchedInferencePipeline(model), int(batch)
    start = time.process_time()
    segments, _ = model.transcribe(file, condition_on_previous_text=False, **options)
    text = " ".join(one.text.strip() for one in segments)
    print(json.dumps({"text": text, "s": time.process_time() - start}))
