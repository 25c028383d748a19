"""The owner's filter on publishers and subjects, changeable while the node runs.

Changes apply immediately, are stored in the data folder, and override ``node.toml`` until they are
reset.
"""

import logging
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path
from typing import Any, Final

import msgspec
import trio

from p2pfleet.adapters.store import JsonFile
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.events import ChoiceMade, Event
from p2pfleet.core.model.choice import PUBLISHERS_MAX, Choice, Said, Weight
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.model.labels import SUBJECTS
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.volunteer.fair_share import Account, FairShare
from p2pfleet.ports.replies.node import WorkView
from p2pfleet.runtime.views.jobs import skipped_view, work_view

log = logging.getLogger(__name__)

WORK_FILE: Final = "work.json"
TURNS_FILE: Final = "turns.json"
SAVE_EVERY_S: Final = 60.0


class FilterChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One change of the filter. ``allowed`` and ``share`` apply to the publisher ``peer``.

    ``reset`` drops the overrides for ``peer``, or all overrides if there is no ``peer``.
    """

    peer: str | None = None
    allowed: bool | None = None
    share: Weight | None = None
    strangers: bool | None = None
    subjects: tuple[str, ...] | None = None
    not_subjects: tuple[str, ...] | None = None
    reset: bool = False


class WorkFilter:
    """Combines ``configured``, from ``node.toml``, with the owner's overrides.

    It also sets the publishers' weights in ``fair_share``, and saves their balances.
    """

    def __init__(self, configured: Choice, folder: Path, fair_share: FairShare) -> None:
        self._configured = configured
        self._fair_share = fair_share
        self._overrides = Said()
        self._overrides_file = JsonFile(
            folder / WORK_FILE,
            Said(),
            "Delete it to return to the [work] settings in node.toml.",
        )
        self._balances_file: JsonFile[dict[str, Account]] = JsonFile(
            folder / TURNS_FILE,
            {},
            "Delete it; this only resets the publishers' fair-share balances.",
            dict[str, Account],
        )
        self._saved: dict[str, Account] = {}
        self._changing = trio.Lock()

    async def load(self) -> Choice:
        """Load the stored state and return the filter. Raises :class:`P2pfleetError` on damage."""
        self._overrides = await trio.to_thread.run_sync(self._overrides_file.load)
        self._saved = await trio.to_thread.run_sync(self._balances_file.load)
        try:
            self._fair_share.restore({parse_peer(text): one for text, one in self._saved.items()})
            choice = self._overrides.over(self._configured)
        except Malformed as error:
            raise P2pfleetError(
                f"{WORK_FILE} or {TURNS_FILE} in the data folder is damaged: {error}.",
                "Delete both to return to the [work] settings in node.toml.",
                ExitCode.DAMAGED,
            ) from error
        self._fair_share.weights = choice.weights
        return choice

    async def change(self, change: FilterChange, tell: Callable[[Event], Awaitable[None]]) -> None:
        """Save a change and pass it to the core, which releases the claims that it excludes.

        Raises:
            P2pfleetError: The change is invalid.
        """
        async with self._changing:
            await self._adopt(_with(self._overrides, _checked(change)), tell)

    async def reconfigure(
        self, configured: Choice, keys: Collection[str], tell: Callable[[Event], Awaitable[None]]
    ) -> None:
        """Adopt a new ``[work]`` section, and drop earlier overrides of the changed ``keys``."""
        async with self._changing:
            self._configured = configured
            dropped: dict[str, Any] = {
                key: None for key in ("strangers", "subjects", "not_subjects") if key in keys
            }
            dropped["allowed"] = {
                peer: allowed
                for peer, allowed in self._overrides.allowed.items()
                if ("allow" if allowed else "deny") not in keys
            }
            await self._adopt(msgspec.structs.replace(self._overrides, **dropped), tell)

    @property
    def choice(self) -> Choice:
        """The filter in force."""
        return self._overrides.over(self._configured)

    async def _adopt(self, overrides: Said, tell: Callable[[Event], Awaitable[None]]) -> None:
        choice = overrides.over(self._configured)
        await trio.to_thread.run_sync(self._overrides_file.save, overrides)
        self._overrides = overrides
        self._fair_share.weights = choice.weights
        await tell(ChoiceMade(choice))

    async def run(self) -> None:
        """Save the fair-share balances periodically until cancelled, and once more at the end."""
        try:
            while True:
                await trio.sleep(SAVE_EVERY_S)
                await self._save()
        finally:
            with trio.CancelScope(shield=True):
                await self._save()

    async def _save(self) -> None:
        accounts = {peer_text(peer): one for peer, one in self._fair_share.accounts.items()}
        if accounts == self._saved:
            return
        try:
            await trio.to_thread.run_sync(self._balances_file.save, accounts)
            self._saved = accounts
        except P2pfleetError as error:
            log.warning("cannot save the publishers' fair-share balances: %s", error)

    # ---- the owner's view ---------------------------------------------------------------------

    def view(self, node: Node) -> WorkView:
        """List publishers and jobs, with whether this node works for them and why not."""
        choice, accounts = node.consent.choice, self._fair_share.accounts
        jobs = [job for job in node.jobs.values() if not job.own]
        known = {*choice.allow, *choice.deny, *choice.weights, *accounts}
        known |= {job.manifest.publisher for job in jobs}
        return {
            "strangers": choice.strangers,
            "subjects": list(choice.subjects),
            "not_subjects": list(choice.not_subjects),
            "publishers": [
                {
                    "peer": peer_text(peer),
                    "allowed": _allowed(choice, peer),
                    "share": choice.weights.get(peer, 1),
                    "jobs": sum(job.manifest.publisher == peer for job in jobs),
                    "core_s": round(accounts[peer].used_ms / 1000, 1) if peer in accounts else 0.0,
                }
                for peer in sorted(known, key=peer_text)
            ],
            "jobs": [work_view(node, job) for job in jobs],
            "skipped": skipped_view(node),
        }


def _allowed(choice: Choice, peer: PeerId) -> bool | None:
    return False if peer in choice.deny else True if peer in choice.allow else None


def _checked(change: FilterChange) -> FilterChange:
    advice = "See p2pfleet work --help."
    if change.peer is not None:
        try:
            parse_peer(change.peer)
        except Malformed as error:
            raise usage_error(f"{error}.", suggest("See {}.", "work")) from error
    elif change.allowed is not None or change.share is not None:
        raise usage_error("The change does not say which publisher it applies to.", advice)
    unknown = {*(change.subjects or ()), *(change.not_subjects or ())} - {*SUBJECTS}
    if unknown:
        raise usage_error(
            f"{min(unknown)[:40]!r} is not a subject.", f"Choose from: {', '.join(SUBJECTS)}."
        )
    return change


def _with(overrides: Said, change: FilterChange) -> Said:
    allowed, shares = dict(overrides.allowed), dict(overrides.shares)
    if change.reset and change.peer is None:
        return Said()
    if change.peer is not None:
        if change.reset:
            allowed.pop(change.peer, None)
            shares.pop(change.peer, None)
        if change.allowed is not None:
            allowed[change.peer] = change.allowed
        if change.share is not None:
            shares[change.peer] = change.share
        if max(len(allowed), len(shares)) > PUBLISHERS_MAX:
            raise usage_error(
                f"At most {PUBLISHERS_MAX} publishers can have individual settings.",
                suggest("Reset one first: {}.", "work reset PEER"),
            )
    fresh = {
        name: value
        for name in ("strangers", "subjects", "not_subjects")
        if (value := getattr(change, name)) is not None
    }
    return msgspec.structs.replace(overrides, allowed=allowed, shares=shares, **fresh)
