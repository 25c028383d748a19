"""Shape inference and operation counts for ONNX operators."""
