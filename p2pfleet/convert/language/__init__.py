"""The parts of ``decoder_exporter.py``, which run only in the environment of the converter."""
