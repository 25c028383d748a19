"""An MQTT connection, bridged from paho's thread into trio.

Only the newest message per topic is queued (the newest few of a topic of events), so a fast broker
cannot exhaust memory. Packets that no sensor needs are not read.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import secrets
import ssl
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
import trio
from msgspec import Meta

from p2pfleet.adapters.telemetry.secret_files import Secret, read_secret
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system import local_network
from p2pfleet.system.internet.tls import client_context, distrust

if TYPE_CHECKING:
    from paho.mqtt.client import Client

_log = logging.getLogger(__name__)

MAX_PACKET_BYTES = 16 * 1024
CONNECT_S = 5.0
ANSWER_S = 10.0
MAX_EVENTS = 16
MAX_FOUND = 64
_REFUSED_FROM = 128
_BAD_LOGIN = (134, 135)
"""paho's codes for "bad user name or password" and "not authorized"."""

Short = Annotated[str, Meta(max_length=200)]
FilePath = Annotated[str, Meta(max_length=4096)]
Handler = Callable[[bytes, bool], None]
"""Takes a payload, and whether the broker had kept it."""


class SourceSection(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag_field="kind"
):
    """A ``[[telemetry]]`` section, selected by its ``kind``."""


class Broker(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where the broker is, and as whom to connect.

    ``tls`` checks the broker's certificate against ``ca_file``, or against what the system trusts.
    ``keepalive_s``: how long a silent broker is believed. ``retry_min_s``: the shortest wait before
    another attempt (the longest is a minute, or this).
    """

    host: Annotated[str, Meta(min_length=1, max_length=253)] = "127.0.0.1"
    port: Annotated[int, Meta(ge=1, le=65535)] | None = None
    user: Short = ""
    password_file: FilePath = ""
    tls: bool = False
    ca_file: FilePath = ""
    cert_file: FilePath = ""
    key_file: FilePath = ""
    keepalive_s: Annotated[int, Meta(ge=1, le=120)] = 10
    retry_min_s: Annotated[float, Meta(ge=0.05, le=3600)] = 1.0

    def __post_init__(self) -> None:
        if (self.ca_file or self.cert_file) and not self.tls:
            raise ValueError("ca_file and cert_file need tls = true")
        if bool(self.cert_file) != bool(self.key_file):
            raise ValueError("cert_file and key_file must be set together")
        if self.password_file and not self.user:
            raise ValueError("password_file needs user")
        if any(ord(char) <= 32 for char in self.host):
            raise ValueError("host has to be a name or an address")

    @property
    def where(self) -> str:
        """The broker's address, for people."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port or (8883 if self.tls else 1883)}"


class Message(msgspec.Struct, frozen=True):
    """What is published for the broker to keep."""

    topic: str
    payload: bytes


class Ended(msgspec.Struct, frozen=True):
    """Why a connection ended, or never began. ``cause`` is empty unless set-up can help with it."""

    trouble: str
    advice: str
    cause: Literal["", "login", "certificate"] = ""


class Search(msgspec.Struct, frozen=True):
    """Topic filters that a broker may refuse, and who gets the first message of each match."""

    filters: tuple[str, ...]
    found: Callable[[str, bytes], None]


class BrokerLink:
    """Connects to a broker, listens to some topics, and says what arrives, in trio's thread.

    On the topics in ``events`` a message does not replace the one before it. A ``password`` that is
    not saved yet takes the place of the broker's ``password_file``.
    """

    def __init__(
        self,
        broker: Broker,
        handlers: dict[str, Handler],
        *,
        will: Message | None = None,
        events: tuple[str, ...] = (),
        search: Search | None = None,
        password: Secret | None = None,
    ) -> None:
        self._events, self._search, self._password = events, search, password
        self._broker = broker
        self._handlers = handlers
        self._will = will
        self._client: Client | None = None
        self.heard_at = 0.0
        """When the broker last said anything at all (``time.monotonic``; 0: never)."""
        self.secret = Secret("")

    def publish(self, message: Message) -> None:
        """Have the broker keep a message, if it is connected."""
        if self._client is not None:
            self._client.publish(message.topic, message.payload, qos=1, retain=True)

    async def session(self, connected: Callable[[], None]) -> Ended:
        """One connection, from ``connected()`` (once everything is subscribed) until it is lost.
        Raises nothing but what cancels it."""
        try:
            self.secret = self._password or Secret("")
            if self._broker.password_file and self._password is None:
                path = self._broker.password_file
                self.secret = await trio.to_thread.run_sync(
                    read_secret, path, "the broker's password"
                )
            client = await trio.to_thread.run_sync(self._made)
        except P2pfleetError as error:
            return Ended(error.message, error.advice)
        except (OSError, ValueError) as error:
            return Ended(
                f"TLS for the broker cannot be set up: {error}.",
                "Check ca_file, cert_file and key_file.",
            )
        return await _Session(client, self).run(connected)

    def _made(self) -> Client:
        from paho.mqtt.client import Client, MQTTv311
        from paho.mqtt.enums import CallbackAPIVersion

        if not hasattr(Client, "_sock_recv"):  # else the override below would limit nothing
            raise P2pfleetError("paho-mqtt has no Client._sock_recv.", "Install paho-mqtt 2.2.")
        link = self

        class Bounded(Client):
            """Ends the connection before a packet that is too large is read, and remembers when
            the broker was last heard."""

            def _sock_recv(self, bufsize: int) -> bytes:
                if bufsize > MAX_PACKET_BYTES:
                    raise ConnectionError("the broker sent a packet that is too large")
                received = super()._sock_recv(bufsize)
                if received:
                    link.heard_at = time.monotonic()
                return received

        client = Bounded(
            CallbackAPIVersion.VERSION2,
            client_id=f"p2pfleet-{secrets.token_hex(8)}",
            clean_session=True,
            protocol=MQTTv311,
            reconnect_on_failure=False,
        )
        client.connect_timeout = CONNECT_S
        client.suppress_exceptions = True
        client.max_queued_messages_set(100)
        if self._broker.user:
            client.username_pw_set(self._broker.user, self.secret.value or None)
        if self._broker.tls:
            context = client_context(self._broker.ca_file)
            if self._broker.cert_file:
                context.load_cert_chain(self._broker.cert_file, self._broker.key_file)
            client.tls_set_context(context)
        if self._will is not None:
            client.will_set(self._will.topic, self._will.payload, qos=1, retain=True)
        return client


class _Session:
    """One connection: what paho's thread says becomes calls in trio's."""

    def __init__(self, client: Client, link: BrokerLink) -> None:
        self._client = client
        self._link = link
        self._broker = broker = link._broker
        self._handlers = link._handlers
        self._newest: dict[tuple[str, int], tuple[bytes, bool]] = {}
        self._found: set[str] = set()
        self._slots = itertools.cycle(range(MAX_EVENTS))
        self._lock = threading.Lock()
        self._given_up = threading.Event()
        self._token = trio.lowlevel.current_trio_token()
        self._ready = trio.Event()
        self._over = trio.Event()
        self._accepted = False
        self._ended = Ended(f"The broker at {broker.where} closed the connection.", _CHECK)

    async def run(self, connected: Callable[[], None]) -> Ended:
        client = self._client
        client.on_connect = self._on_connect
        client.on_subscribe = self._on_subscribe
        client.on_message = self._on_message
        client.on_disconnect = self._on_disconnect
        try:
            try:
                await trio.to_thread.run_sync(self._connect, abandon_on_cancel=True)
            except OSError as error:
                return _unreached(self._broker, error)
            except ValueError as error:
                return Ended(f"Cannot connect to the broker: {error}.", _REACH)
            client.loop_start()
            with trio.move_on_after(ANSWER_S):
                await self._ready.wait()
            if self._over.is_set():
                return self._ended
            if not self._ready.is_set():
                return Ended(f"The broker at {self._broker.where} does not answer.", _NOT_MQTT)
            self._link._client = client
            connected()
            self._flush()
            await self._over.wait()
            return self._ended
        finally:
            self._link._client = None
            self._given_up.set()
            with trio.CancelScope(shield=True), trio.move_on_after(3):
                await trio.to_thread.run_sync(self._stop, abandon_on_cancel=True)

    def _connect(self) -> None:
        broker = self._broker
        port = broker.port or (8883 if broker.tls else 1883)
        self._client.connect(broker.host, port, broker.keepalive_s)
        if self._given_up.is_set():
            self._close()

    def _stop(self) -> None:
        will = self._link._will
        if will is not None and self._client.is_connected():
            # A polite end sends no last will; others are to know all the same.
            with contextlib.suppress(RuntimeError, ValueError):
                told = self._client.publish(will.topic, will.payload, qos=1, retain=True)
                told.wait_for_publish(1)
        self._client.disconnect()
        self._client.loop_stop()
        self._close()

    def _close(self) -> None:
        socket: Any = self._client.socket()
        if socket is not None:
            socket.close()

    # ---- in paho's thread --------------------------------------------------------------------

    def _tell(self, call: Callable[..., None], *arguments: object, once: bool = False) -> None:
        try:
            self._token.run_sync_soon(call, *arguments, idempotent=once)
        except trio.RunFinishedError:
            self._given_up.set()

    def _on_connect(self, client: Any, data: Any, flags: Any, code: Any, extra: Any) -> None:
        self._accepted = not code.is_failure
        filters = self._link._search.filters if self._link._search else ()
        if code.is_failure:
            self._tell(
                self._end,
                Ended(
                    f"The broker at {self._broker.where} refused the connection: {code}.",
                    "Check user, password_file and what the broker allows.",
                    "login" if code.value in _BAD_LOGIN else "",
                ),
            )
        elif self._handlers or filters:
            client.subscribe([(topic, 1) for topic in (*sorted(self._handlers), *filters)])
        else:
            self._tell(self._ready.set)

    def _on_subscribe(self, client: Any, data: Any, mid: Any, codes: Any, extra: Any) -> None:
        topics = zip(sorted(self._handlers), codes, strict=False)
        refused = [topic for topic, code in topics if code.value >= _REFUSED_FROM]
        if refused:
            # Not the whole topic: it may hold the number of a vehicle.
            name = refused[0].rsplit("/", 1)[-1]
            trouble = f"The broker does not let this node subscribe to .../{name}."
            self._tell(self._end, Ended(trouble, "Allow its user to read the topics it needs."))
        else:
            self._tell(self._ready.set)

    def _on_message(self, client: Any, data: Any, message: Any) -> None:
        topic = message.topic
        if topic not in self._handlers:
            search = self._link._search
            if search and topic not in self._found and len(self._found) < MAX_FOUND:
                self._found.add(topic)
                self._tell(search.found, topic, bytes(message.payload))
            return
        key = topic, next(self._slots) if topic in self._link._events else 0
        with self._lock:
            self._newest.pop(key, None)
            self._newest[key] = (bytes(message.payload), bool(message.retain))
        self._tell(self._flush, once=True)

    def _on_disconnect(self, client: Any, data: Any, flags: Any, code: Any, extra: Any) -> None:
        where = self._broker.where
        ended = Ended(f"The connection to the broker at {where} was lost: {code}.", _CHECK)
        if not self._accepted:
            ended = Ended(f"The server at {where} closed the connection at once.", _NOT_MQTT)
        self._tell(self._end, ended)

    # ---- in trio's thread --------------------------------------------------------------------

    def _end(self, ended: Ended) -> None:
        if not self._over.is_set():
            self._ended = ended
            self._over.set()
            self._ready.set()

    def _flush(self) -> None:
        if not self._ready.is_set() or self._given_up.is_set():
            return
        with self._lock:
            newest, self._newest = self._newest, {}
        for (topic, _), (payload, kept) in newest.items():
            try:
                self._handlers[topic](payload, kept)
            except Exception:
                # A mistake of ours must not end the node's loop, in which this runs.
                _log.exception("a message on one of the topics was not understood")


_CHECK = "Check that the broker is running."
_REACH = (
    "Check the address, and that the broker is running and accepts connections from this machine. "
    "A broker in Docker needs its port published."
)
_NOT_MQTT = "Check that the port is an MQTT broker's, and whether it needs TLS."


def _unreached(broker: Broker, error: OSError) -> Ended:
    if refused := distrust(error, "the broker's operator", "ca_file"):
        trouble = f"The broker at {broker.where} is refused: {refused.reason}."
        return Ended(trouble, refused.advice, "certificate")
    if isinstance(error, ssl.SSLError):
        return Ended(
            f"The broker at {broker.where} does not speak TLS as expected.",
            "Check port and tls, and whether the broker asks for a client certificate.",
        )
    why = error.strerror or str(error) or type(error).__name__
    denied = local_network.may_be_denied(error, broker.host)
    advice = f"{local_network.ADVICE} {_REACH}" if denied else _REACH
    return Ended(f"The broker at {broker.where} cannot be reached: {why}.", advice)
