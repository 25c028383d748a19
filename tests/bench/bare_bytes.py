"""What the protocol demands of a unit's bytes, with nothing around it: a floor for the nodes' cost.

No event loop, no question, no signature, no index, no sandbox. One kept connection of the bulk
channel's kind, SHA-256, and one file that is synced once, at the end.
"""

from __future__ import annotations

import hashlib
import os
import socket
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor

from nacl.signing import SigningKey

from p2pfleet.adapters.network.bulk.certificate import OwnCertificate, dialling_context
from p2pfleet.adapters.network.bulk.tls_socket import TlsSocket
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.custody import COPIES

REPLICAS = 2
_BLOCK = 2**18
_STALL_S = 30.0


def demanded(input_bytes: int, output_bytes: int) -> tuple[int, int, int]:
    """How many bytes of one unit are sent, hashed and written at least, by all nodes together.

    The input goes to its custodians, who check and keep it; at best the replicas are among them,
    and check it against the unit table. Each keeps its output, names it, commits to it and opens
    the other's commitment; the publisher fetches one, checks and keeps it, and opens all.
    """
    sent = COPIES * input_bytes + output_bytes
    hashed = (COPIES + REPLICAS) * input_bytes + (REPLICAS + 1) ** 2 * output_bytes
    return sent, hashed, sent + REPLICAS * output_bytes


def cpu_ms(input_bytes: int, output_bytes: int, units: int) -> float:
    """Milliseconds of processor time for what is :func:`demanded` of one of so many units."""
    sent, hashed, written = (units * n // _BLOCK for n in demanded(input_bytes, output_bytes))
    block = os.urandom(_BLOCK)
    began = time.process_time()
    _send(block, sent)
    for _ in range(hashed):
        hashlib.sha256(block)
    with tempfile.TemporaryFile(buffering=0) as file:
        for _ in range(written):
            file.write(block)
        os.fsync(file)
        return (time.process_time() - began) * 1000 / units


def _send(block: bytes, times: int) -> None:
    key = SigningKey.generate()
    own = OwnCertificate(PeerId(bytes(key.verify_key)), lambda data: key.sign(data).signature)

    def serve(connection: TlsSocket) -> None:
        connection.handshake()
        for _ in range(times):
            connection.send(block)

    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as dialled,
        listener.accept()[0] as accepted,
        ThreadPoolExecutor(1) as thread,
    ):
        serving = thread.submit(serve, TlsSocket(accepted, own.context, True, _STALL_S))
        connection = TlsSocket(dialled, dialling_context(), False, _STALL_S)
        connection.handshake()
        connection.receive_blocks(times * len(block), len(block), lambda arrived: None)
        serving.result()
