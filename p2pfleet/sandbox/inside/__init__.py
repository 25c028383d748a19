"""Code that runs inside the sandbox: the fork server and its children.

It is started by path in a bare interpreter, imports only the standard library, numpy, msgpack and
onnxruntime, and never holds a key or a network connection. The node shares only ``bundle``,
``terms``, ``syscalls`` and, for its own models, the graph reader of ``admission``.
"""
