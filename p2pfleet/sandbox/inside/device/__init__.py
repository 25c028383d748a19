"""Run a decoder's signed graph in float32 on a device of PyTorch (``protocol/native-gpu.md``).

The same code serves every kind of device, so the tests execute all of it on ``cpu``. A value is a
numpy array while it is on the host, and a tensor once it is on the device. Shapes, indices and
embeddings stay on the host, so a call of the model waits for the device only at its end.

The owner's Python may run this package, and may be as old as 3.10.
"""
