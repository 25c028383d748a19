"""The node's handle on one child, over any transport; implements ``SandboxJob``."""

import logging
import math
import signal
from bisect import bisect_right
from collections.abc import Coroutine, Mapping, Sequence
from itertools import accumulate, pairwise, repeat
from typing import Any, Protocol

import msgspec
import trio

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.memory import CacheSize
from p2pfleet.ports.sandbox import (
    Execution,
    ExecutionFault,
    ModelSignature,
    RemoteModel,
    SandboxJob,
)
from p2pfleet.sandbox.config import SandboxConfig, loop_terms
from p2pfleet.sandbox.inside.terms import (
    CALL_UNITS_MAX,
    EXIT_MEMORY,
    EXIT_UNLOCKED,
    GROUP_ROWS_MAX,
    INLINE_BYTES,
    ChildLimits,
)
from p2pfleet.sandbox.replies import (
    Advanced,
    BadReply,
    Counted,
    Done,
    EngineCall,
    OutputCheck,
    Ready,
    Surveyed,
    parse_reply,
    shapes_of,
)

_GRACE_SECONDS = 1
_SURVIVED = ("input", "output")

log = logging.getLogger(__name__)


class Child(Protocol):
    """The node's end of a transport, and the process behind it, which runs ``inside.serving``."""

    times_itself: bool
    """Whether a timer is sure to end it at its CPU limit. If not, its reports are held to that."""

    async def stage(self, bundle: bytes) -> None:
        """Hand over the large input that the next request announces."""

    async def exchange(self, request: bytes) -> bytes:
        """Send a request unless it is empty; return the reply. Raises EOFError, ``BadReply``."""

    async def output(self, size: int) -> bytes:
        """Return a copy of the large output that the last reply announced. Raises EOFError."""

    def peak_memory(self) -> int | None:
        """Return the most memory that it has used, as the port defines it."""

    def freeze(self, frozen: bool) -> None:
        """Stop it, or let it go on."""

    def kill(self) -> None:
        """End it at once; idempotent."""

    async def end(self, grace: float) -> int | None:
        """Kill it after ``grace`` seconds, uncancellably; return its status as Popen does."""

    def close(self) -> None:
        """Release the transport. Called once."""


class ChildJob(SandboxJob):
    """One child with one model. Enforces the wall limit, and checks every reply.

    Attributes:
        remote: Where the model runs, if that is not the child.
    """

    remote: RemoteModel | None = None

    def __init__(self, child: Child, terms: ChildLimits, config: SandboxConfig) -> None:
        self._child = child
        self._terms = terms
        self._unit_ms = config.wall_ms(terms.cpu_ms), terms.cpu_ms
        self._load_ms = config.load_wall_limit_ms(terms), terms.load_cpu_ms
        self._signature = ModelSignature((), ())
        self._stopwatch = Stopwatch()
        self._check_output = OutputCheck(self._signature)
        self._group: dict[int, bytes] = {}
        self._group_ms: dict[int, float] = {}  # each unit's share of the wall time
        self._uncharged_us = 0
        self._request = 0
        self._most_rows = GROUP_ROWS_MAX
        self._ran = False
        self._busy = False
        self._killed = False
        self._exceeded: ExecutionFault | None = None  # the limit for which the node killed it
        self._over = False
        self._ended = False
        self._released = False

    @property
    def signature(self) -> ModelSignature:
        """The model's inputs and outputs, as the child read them."""
        return self._signature

    async def load(self) -> None:
        """Wait until the child has loaded its model; see the port."""
        await self._use(self._load())

    async def survey(self) -> tuple[int, CacheSize]:
        """Return the sizes of the packed weights and of a text's cache. Raises as :meth:`load`."""
        reply, _, _ = await self._use(self._ask(Surveyed, self._load_ms))
        cache = CacheSize(reply.token_bytes, reply.state_bytes)
        return min(reply.packed_bytes, self._terms.weights_bytes), cache

    async def count(self, inputs: bytes) -> int:
        """Return how many operations a unit takes; see the port."""
        assert not self._ran, "the child no longer has the model"
        shapes = shapes_of(inputs)
        return (await self._use(self._ask(Counted, self._load_ms, shapes, "count")))[0].work

    async def set_decoding(self, decoding: Decoding) -> None:
        """Change how further units are decoded; see the port."""
        self._group = {}
        await self._use(self._ask(Ready, self._unit_ms, loop_terms(decoding), "decoding"))

    async def execute_some(self, inputs: Sequence[bytes]) -> list[Execution]:
        """Run the first units; see the port. Those share a call that fit into its message."""
        return await self._use(self._execute(self._one_message(inputs)), _SURVIVED)

    async def advance(self, inputs: Mapping[int, bytes]) -> dict[int, Execution | None]:
        """Run a decoder's units together for a short time; see the port."""
        return await self._use(self._advance(inputs))

    def peak_memory(self) -> int | None:
        """Return the most memory that the child has used; see the port."""
        return None if self._released else self._child.peak_memory()

    def freeze(self) -> None:
        """Stop the child at once; its wall limit stands still as well."""
        if not self._released:
            self._child.freeze(True)
            self._stopwatch.pause()

    def thaw(self) -> None:
        """Let it go on."""
        if not self._released:
            self._stopwatch.resume()
            self._child.freeze(False)

    def kill(self) -> None:
        """End the child at once; a unit that is running raises ``killed``. Idempotent."""
        if not self._released:
            self._killed = True
            self._child.kill()
            self.release()

    def release(self) -> None:
        """Close the transport of a child that has ended, once no call is reading from it."""
        self._over = True
        if not self._busy and not self._released:
            self._released = True
            self._child.close()

    async def _use[T](self, call: Coroutine[Any, Any, T], survived: Sequence[str] = ()) -> T:
        """Run one call. Any failure ends the child, except for faults of a ``survived`` kind."""
        if self._busy or self._released:
            call.close()
            assert not self._busy, "a SandboxJob serves one task at a time"
            ended = ExecutionFault("killed", "the child of this job has ended already")
            raise self._exceeded or ended
        self._busy = True
        try:
            return await call
        except BadReply as error:
            await self._end()
            reason = f"the child violated the channel protocol: {error}"
            raise ExecutionFault("crash", reason) from error
        except BaseException as error:
            if not (isinstance(error, ExecutionFault) and error.kind in survived):
                await self._end()
            raise
        finally:
            self._busy = False
            if self._over:
                self.release()

    async def _load(self) -> None:
        reply, _, _ = await self._ask(Ready, self._load_ms)
        self._signature = reply.signature()
        self._check_output = OutputCheck(self._signature)

    def _one_message(self, inputs: Sequence[bytes]) -> Sequence[bytes]:
        room = min(INLINE_BYTES, self._terms.input_capacity)
        count = bisect_right(list(accumulate(map(len, inputs[:CALL_UNITS_MAX]))), room)
        return inputs[: max(1, count)]

    async def _payload(self, inputs: Sequence[bytes]) -> Sequence[bytes] | int:
        """Return a request's payload, after staging a large input."""
        size, terms = len(inputs[0]) if inputs else 0, self._terms
        if size > terms.input_capacity:
            raise ExecutionFault(
                "memory",
                f"the input of {size} bytes is larger than the memory limit of "
                f"{terms.memory_bytes}",
            )
        self._ran = True
        if size <= INLINE_BYTES:
            return inputs
        await self._child.stage(inputs[0])
        return size

    def _outputs(self, reply: Done | Advanced, large: bytes) -> tuple[list[Any], tuple[int, ...]]:
        """Check the units of a reply, and return their outputs and their times."""
        terms = self._terms
        payloads, times_us = zip(*reply.units, strict=True)
        outputs = [*payloads[:-1], large or payloads[-1]]
        if int in map(type, outputs):
            raise BadReply("a large output that is not the last")
        _check_size(max(map(len, outputs)), terms.output_bytes)
        if not self._child.times_itself and max(times_us) > terms.cpu_ms * 1000:
            raise too_slow(terms.cpu_ms)
        self._check_output(outputs)
        return outputs, times_us

    async def _advance(self, inputs: Mapping[int, bytes]) -> dict[int, Execution | None]:
        kept = {number: None for number, one in self._group.items() if inputs.get(number) == one}
        new = [number for number in inputs if number not in kept]
        bundles = self._one_message([inputs[number] for number in new])
        numbers = [*new[: len(bundles)], *kept]
        shares = dict.fromkeys(numbers, 0.0) | {number: self._group_ms[number] for number in kept}
        self._group, self._group_ms = {number: inputs[number] for number in numbers}, shares
        payload = await self._payload(bundles)
        reply, large, wall_ms = await self._ask(Advanced, self._unit_ms, payload, "group", numbers)
        ended = {*reply.numbers, *reply.aside}
        if len(reply.numbers) != len(reply.units) or not ended <= shares.keys():
            raise BadReply("an unexpected reply")
        if 0 < reply.halved_to < self._most_rows:
            self._most_rows = reply.halved_to
            log.warning(
                "a call of the model failed, probably for lack of memory; its job goes on more "
                "slowly, with at most %d prompts in a call",
                reply.halved_to,
            )
        self._uncharged_us += 1000 * wall_ms * self._terms.threads
        for number in numbers:
            shares[number] += wall_ms / len(numbers)
        if max(shares.values()) > self._unit_ms[0]:
            raise _too_late(self._unit_ms[0])
        found: dict[int, Execution | None] = dict.fromkeys(reply.aside)
        if reply.units:
            for number, output, us in zip(reply.numbers, *self._outputs(reply, large), strict=True):
                cpu_us = min(us, self._uncharged_us)
                self._uncharged_us -= cpu_us
                found[number] = Execution(output, cpu_us, math.ceil(shares[number]))
        for number in ended:
            del self._group[number]
        return found

    async def _execute(self, inputs: Sequence[bytes]) -> list[Execution]:
        reply, large, wall_ms = await self._ask(Done, self._unit_ms, await self._payload(inputs))
        if len(reply.units) > len(inputs):
            raise BadReply("an unexpected reply")
        outputs, times_us = self._outputs(reply, large)
        if sum(times_us) > (most_us := 1000 * wall_ms * self._terms.threads):
            ends_us = [min(end, most_us) for end in accumulate(times_us, initial=0)]
            times_us = tuple(end - start for start, end in pairwise(ends_us))
        return list(map(Execution, outputs, times_us, repeat(math.ceil(wall_ms / len(outputs)))))

    async def _ask[R: (Ready, Counted, Done, Advanced, Surveyed)](
        self, expected: type[R], limits_ms: tuple[int, int], *request: Any
    ) -> tuple[R, bytes, int]:
        """Return the reply, its large output if it has one, and the milliseconds until it came."""
        wall_ms, cpu_ms = limits_ms
        message = b""
        if request:
            self._request += 1
            message = msgspec.msgpack.encode([self._request, *request])
        self._begin(cpu_ms)
        self._stopwatch.start(wall_ms / 1000)
        try:
            with self._stopwatch.scope:
                reply = parse_reply(await self._child.exchange(message), self._request, expected)
                while isinstance(reply, EngineCall):
                    reply = parse_reply(await self._forward(reply), self._request, expected)
                took_ms = math.ceil(self._stopwatch.elapsed() * 1000)
                units = reply.units if isinstance(reply, Done | Advanced) else ()
                last = units[-1][0] if units else b""
                if isinstance(last, bytes):
                    return reply, b"", took_ms
                _check_size(last, self._terms.output_capacity)
                return reply, await self._child.output(last), took_ms
        except EOFError:
            status = await self._end(_GRACE_SECONDS)
            if self._killed:
                stopped = ExecutionFault("killed", "the child was stopped by this node")
                raise self._exceeded or stopped from None
            raise fault_of_exit(status, cpu_ms, self._terms.memory_bytes) from None
        raise _too_late(wall_ms)

    def _begin(self, cpu_ms: int) -> None:
        """Called before each request with its CPU limit, for a subclass that enforces it."""

    async def _forward(self, call: EngineCall) -> bytes:
        """Pass a bundle to the remote model and the result back; return the next message."""
        if self.remote is None:
            raise BadReply("an unexpected reply")
        if isinstance(bundle := call.payload, int):
            _check_size(bundle, self._terms.output_capacity)
            bundle = await self._child.output(bundle)
        payload = await self._payload([await self.remote.call(bundle)])
        return await self._child.exchange(msgspec.msgpack.encode([0, payload]))

    async def _end(self, grace: float = 0) -> int | None:
        ended, self._ended = self._ended, True
        self._over = True
        return None if ended else await self._child.end(grace)


class Stopwatch:
    """Measures one request at a time, in seconds of trio's clock, and cancels it when it is late.

    Pausing outlasts a request: what starts while the watch is paused starts paused.
    """

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self._running_since: float | None = 0.0
        self._elapsed = 0.0
        self._limit = math.inf

    def start(self, limit: float) -> None:
        """Begin at zero; ``scope``, which is new, is cancelled after ``limit`` unpaused seconds."""
        self._limit = limit
        self._elapsed = 0.0
        self.scope = trio.CancelScope()
        if self._running_since is not None:
            self._run()

    def pause(self) -> None:
        """Stand still; idempotent."""
        if self._running_since is None:
            return
        self._elapsed += trio.current_time() - self._running_since
        self._running_since = None
        self.scope.deadline = math.inf

    def resume(self) -> None:
        """Go on; idempotent."""
        if self._running_since is None:
            self._run()

    def elapsed(self) -> float:
        """Unpaused seconds since the start."""
        if self._running_since is None:
            return self._elapsed
        return self._elapsed + trio.current_time() - self._running_since

    def _run(self) -> None:
        now = trio.current_time()
        self._running_since = now
        self.scope.deadline = now + self._limit - self._elapsed


def fault_of_exit(status: int | None, cpu_ms: int, memory_bytes: int) -> ExecutionFault:
    """Return the fault of a child that ended unasked under these limits.

    ``status`` is its exit code, minus the number of a signal, or ``None`` if nobody could tell.
    """
    if status is None:
        return ExecutionFault("crash", "the sandbox's server ended, and the child with it")
    if status == EXIT_MEMORY:
        return too_large(memory_bytes)
    if status == EXIT_UNLOCKED:
        return ExecutionFault("crash", "the child says that it could not be locked down")
    if status >= 0:
        return ExecutionFault("crash", f"the child ended by itself (status {status})")
    name = next((one.name for one in signal.Signals if one == -status), f"signal {-status}")
    if name in ("SIGXCPU", "SIGPROF"):
        return too_slow(cpu_ms)
    if name == "SIGSYS":
        return ExecutionFault(
            "crash", "the model tried a forbidden system call, and seccomp ended the child"
        )
    return ExecutionFault("crash", f"the child was ended by {name}")


def _too_late(wall_ms: int) -> ExecutionFault:
    return ExecutionFault("wall", f"it took longer than {wall_ms} ms on this machine")


def too_large(memory_bytes: int) -> ExecutionFault:
    """Return the fault of a child that exceeds its memory limit."""
    return ExecutionFault("memory", f"it needs more than {memory_bytes} bytes of memory")


def too_slow(cpu_ms: int) -> ExecutionFault:
    """Return the fault of a child that exceeds its CPU limit."""
    return ExecutionFault("cpu", f"it needs more than {cpu_ms} ms of CPU time")


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise BadReply(f"an output of {size} bytes where {limit} are allowed")
