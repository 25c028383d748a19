"""The control socket's name and its limit on a line."""

SOCKET_NAME = "control.sock"
MAX_LINE_BYTES = 4 * 2**20
