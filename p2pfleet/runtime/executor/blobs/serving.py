"""Serve blobs to the peers that the core entitles to them (``protocol/readers.md``).

The core knows units, and a blob request names bytes. So a volunteer first asks for its units, and
gets a ticket for the range of each input that the core admits it to.
"""

import functools
from collections.abc import Mapping
from typing import NamedTuple

import trio

from p2pfleet.core.events import BlobGiven, InputsAsked
from p2pfleet.core.model.ids import Cid, Digest, JobId, PeerId, cid_sha256
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.state.node.access import InputRight, Right
from p2pfleet.core.wire.inputs import ABSENT, ALONE, COMING, IN_PACK, InputsRequest
from p2pfleet.runtime.executor.input_cache import POLL_S, InputCache, own
from p2pfleet.runtime.executor.input_search import InputSharing

SPARE_TICKETS = 1_024


class _Ticket(NamedTuple):
    end: int
    job: JobId
    unit: int


class BlobServing:
    """Decides the requests of both blob channels, and those for inputs.

    Attributes:
        public: The models and unit tables of other publishers, which any peer may have.
    """

    def __init__(self, sharing: InputSharing) -> None:
        self.public: set[Cid] = set()
        self._sharing, self._core = sharing, sharing.core
        self._tickets: dict[tuple[PeerId, Cid], dict[int, _Ticket]] = {}
        self._sweep_in = SPARE_TICKETS

    def may_fetch(self, peer: PeerId, cid: Cid, offset: int, length: int) -> bool:
        """Whether a peer may have a range of a blob. A new keeper gets none unrecorded."""
        if self._has_ticket(peer, cid, offset, offset + length):
            return True
        right = self._core.may_fetch(peer, cid, cid in self.public)
        if right is Right.NEW:
            return self._sharing.try_submit(BlobGiven(peer, Digest(cid_sha256(cid))))
        return right is Right.HELD

    def _has_ticket(self, peer: PeerId, cid: Cid, start: int, end: int) -> bool:
        tickets = self._tickets.get((peer, cid), {})
        if start not in tickets:  # a transfer in pieces, or one that is resumed
            start = max((offset for offset in tickets if offset < start), default=-1)
        ticket = tickets.get(start)
        return ticket is not None and end <= ticket.end and self._holds(peer, ticket)

    def _holds(self, peer: PeerId, ticket: _Ticket) -> bool:
        return self._core.input_right(ticket.job, peer, ticket.unit) == "given"

    async def answer(
        self,
        peer: PeerId,
        request: InputsRequest,
        refs: Mapping[int, BlobRef],
        cache: InputCache | None,
    ) -> tuple[int, ...]:
        """Return the state of each requested input. It waits briefly if none is ready.

        Args:
            refs: The input of each requested unit.
            cache: That of another publisher's job.
        """
        job, core, deadline = request.job, self._core, trio.current_time() + POLL_S
        states = await self._states(refs, cache)
        offered = [
            unit
            for unit, ref in refs.items()
            if states[unit] != ABSENT
            or core.downloads_for(job, peer, unit, Digest(cid_sha256(ref.cid)), request.fetch)
        ]
        rights = await self._admit(peer, request, offered, deadline)
        given = {unit: refs[unit] for unit in offered if rights[unit] == "given"}
        if cache is not None and (absent := {refs[n]: n for n in given if states[n] <= COMING}):
            first = cache.download_for_peer(absent)
            with trio.move_on_at(deadline if len(absent) == len(given) else 0):
                await first.wait()
            states = await self._states(given, cache)
        found = {unit: COMING for unit in offered if rights[unit] in ("unheard", "claimed")}
        for unit, ref in given.items():
            found[unit] = states[unit]
            self._issue(peer, own(ref) if states[unit] == ALONE else ref, job, unit)
        return tuple(found.get(unit, ABSENT) for unit in request.units)

    async def _admit(
        self, peer: PeerId, request: InputsRequest, units: list[int], deadline: float
    ) -> dict[int, InputRight]:
        """Have the core admit a peer to the units that it has claimed; return its rights."""
        right = functools.partial(self._core.input_right, request.job, peer)
        with trio.move_on_at(deadline):  # the claim is usually a moment behind the request
            while set(map(right, units)) == {"unheard"}:
                await self._sharing.changed()
        if claimed := tuple(unit for unit in units if right(unit) == "claimed"):
            await self._sharing.carry_out(InputsAsked(request.job, peer, claimed, request.fetch))
        return {unit: right(unit) for unit in units}

    async def _states(
        self, refs: Mapping[int, BlobRef], cache: InputCache | None
    ) -> dict[int, int]:
        # Noted first: a download that ends meanwhile must not look absent.
        coming = {unit for unit, ref in refs.items() if cache and cache.is_coming(ref)}
        has = functools.cache(self._sharing.store.packs.has)

        def state(unit: int, ref: BlobRef) -> int:
            if has(ref.cid):
                return IN_PACK
            return ALONE if has(own(ref).cid) else COMING if unit in coming else ABSENT

        return await trio.to_thread.run_sync(lambda: {n: state(n, ref) for n, ref in refs.items()})

    def _issue(self, peer: PeerId, ref: BlobRef, job: JobId, unit: int) -> None:
        ticket = _Ticket(ref.offset + ref.length, job, unit)
        self._tickets.setdefault((peer, ref.cid), {})[ref.offset] = ticket
        self._sweep_in -= 1
        if self._sweep_in <= 0:
            kept = {
                key: {at: one for at, one in tickets.items() if self._holds(key[0], one)}
                for key, tickets in self._tickets.items()
            }
            self._tickets = {key: tickets for key, tickets in kept.items() if tickets}
            self._sweep_in = SPARE_TICKETS + sum(map(len, kept.values()))
