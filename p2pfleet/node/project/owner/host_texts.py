"""The two texts that carry a host's set-up from the owner's machine to the server.

The token is public and goes on a command line. The key is secret and is typed at a prompt.
"""

import base64
import binascii
import zlib
from typing import Annotated, NamedTuple

import msgspec

from p2pfleet.core.errors import Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import NetworkFile, SignedPage
from p2pfleet.core.rules.closed import page_of
from p2pfleet.node.project.description import MAX_DOCUMENT_BYTES, Project, parse_project

TOKEN_PREFIX, KEY_PREFIX = "p2pfleet-host-1:", "p2pfleet-secret-1:"
KEY_MAX = 1000
"""A terminal takes no line of more than 1,024 bytes on macOS, or 4,096 on Linux."""
NEW_KEY = "on the owner's machine, run 'p2pfleet project update --add-host NAME' for a new one"
COPY = "Copy the whole command that --add-host printed on the owner's machine."
_Key = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class Token(NamedTuple):
    """A project, and which of its hosts the server is to be."""

    project: Project
    peer: PeerId


class HostKey(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """A host's identity. A closed project adds its swarm key and the page that lists the host."""

    seed: _Key
    swarm_key: _Key | None = None
    pages: tuple[SignedPage, ...] = ()


def write_token(token: Token) -> str:
    """Return the argument of ``project host``."""
    compact = msgspec.json.format(token.project.document, indent=-1)
    return TOKEN_PREFIX + _encoded(zlib.compress(token.peer + compact, 9))


def read_token(text: str) -> Token:
    """Parse a token and verify its description. Raises :class:`P2pfleetError`."""
    text = "".join(text.split())
    if KEY_PREFIX in text:
        raise usage_error(
            "That is the host's secret key, which does not belong on a command line.",
            f"Give the text that starts with {TOKEN_PREFIX}; the command then asks for the key. If "
            f"others can read this shell's history, {NEW_KEY}.",
        )
    if not text.startswith(TOKEN_PREFIX):
        raise usage_error(f"The argument does not start with '{TOKEN_PREFIX}'.", COPY)
    try:
        unpacker = zlib.decompressobj()
        data = unpacker.decompress(_decoded(text[len(TOKEN_PREFIX) :]), 32 + MAX_DOCUMENT_BYTES)
        if not unpacker.eof or unpacker.unused_data:
            raise Malformed("its length is wrong")
        return Token(parse_project(data[32:]), PeerId(data[:32]))
    except (Malformed, ValueError, zlib.error) as error:
        raise usage_error(
            f"The argument, of {len(text):,} characters, is cut off or was changed.",
            "Copy the whole command again; it is one long line.",
        ) from error


def write_key(seed: bytes, peer: PeerId, network: NetworkFile) -> str:
    """Return the secret line. A member page that is too long comes from the owner's node."""
    own = tuple(one for one in network.pages if one.page == page_of(peer))
    texts = [
        KEY_PREFIX + _encoded(data + _checksum(data))
        for pages in (own, ())
        for data in [msgspec.msgpack.encode(HostKey(seed, network.swarm_key, pages))]
    ]
    return next(one for one in texts if len(one) <= KEY_MAX)


def read_key(text: str, peer: PeerId) -> HostKey:
    """Parse the secret line of the host ``peer``. No :class:`P2pfleetError` repeats it."""
    from p2pfleet.adapters.store import peer_of

    def refused(problem: str) -> P2pfleetError:
        return usage_error(
            problem,
            f"Nothing was changed. Give the line that starts with {KEY_PREFIX} and was printed "
            f"with this command. If it is lost, {NEW_KEY}.",
        )

    text = "".join(text.split())
    if TOKEN_PREFIX in text:
        raise refused("That is the command's argument, not the host's key.")
    if not text.startswith(KEY_PREFIX):
        raise refused("That is not a host's key." if text else "No key was given.")
    try:
        data = _decoded(text[len(KEY_PREFIX) :])
        if data[-4:] != _checksum(data[:-4]):
            raise ValueError("the checksum is wrong")
        key = msgspec.msgpack.decode(data[:-4], type=HostKey)
    except ValueError, msgspec.MsgspecError:
        raise refused("The key is cut off or was changed.") from None
    if peer_of(key.seed) != peer:
        raise refused("That key belongs to another host, or to another run of --add-host.")
    return key


def _checksum(data: bytes) -> bytes:
    return binascii.crc32(data).to_bytes(4, "big")


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _decoded(text: str) -> bytes:
    return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
