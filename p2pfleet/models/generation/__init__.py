"""Rewrite the ONNX graph of a text decoder for the volunteers' decoding loop."""
