"""Select the records of a project's earlier keys that still count after a recovery.

A thief can sign any date, so only the time of arrival counts (``protocol/succession.md``).
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from p2pfleet.adapters.store import JsonFile
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.wire.messages import Sealed
from p2pfleet.core.wire.verified import VerifiedBanList
from p2pfleet.durable_file import make_folder, os_errors_explained
from p2pfleet.runtime.crypto.signing import open_sealed

RECENT_LISTS, DAILY_LISTS = 32, 366
_DAY_MS: Final = 86_400_000


class _Cutoffs(msgspec.Struct, frozen=True):
    """As of the recovery ``generation``: each key's cutoff, and when this node first got one."""

    generation: int = 0
    keys: dict[str, tuple[int, int]] = {}


def adopted_file(folder: Path) -> JsonFile[int | None]:
    """Return the sequence of the last earlier key's list whose bans the owner has taken over.

    It is ``None`` outside the folder of the recovery, so that lifted bans do not return.
    """
    advice = "Delete it. The hosts then return no further bans of the project's earlier keys."
    return JsonFile(folder / "bans-adopted.json", None, advice, int | None)


class KeptRecords:
    """The cutoffs, and a host's history of ban lists. Methods block, and raise P2pfleetError.

    Attributes:
        cutoffs: What an earlier key signed counts if it arrived before this time.
    """

    def __init__(self, folder: Path) -> None:
        advice = "Delete it. The date of the last recovery then holds for all earlier keys."
        self._file = JsonFile(folder / "cutoffs.json", _Cutoffs(), advice)
        self._lists = folder / "ban-history"
        self.cutoffs: dict[PeerId, int] = {}

    def follow(
        self, generation: int, retired: tuple[PeerId, ...], before_ms: int, now_ms: int
    ) -> None:
        """Set the cutoffs. Only a further recovery changes them: the new key may be stolen too.

        A date after an earlier recovery leaves that one's cutoffs alone. Any other corrects them.
        """
        known = self._file.load() if before_ms else _Cutoffs()
        if before_ms and generation > known.generation:
            keys = {}
            for key in map(peer_text, retired):
                cutoff, since = known.keys.get(key, (before_ms, now_ms))
                keys[key] = (before_ms if before_ms < since else cutoff), since
            self._file.save(known := _Cutoffs(generation, keys))
        self.cutoffs = {key: one[0] for key in retired if (one := known.keys.get(peer_text(key)))}

    def record(self, listed: VerifiedBanList, arrived_ms: int) -> None:
        """Add a list. The last of each day stays, so that a flood displaces no earlier day's."""
        with os_errors_explained(self._lists):
            make_folder(self._lists)
            self._list(arrived_ms).save(listed.sealed)
            times = self.times()
            daily = list({at // _DAY_MS: at for at in times}.values())[-DAILY_LISTS:]
            for at in set(times[:-RECENT_LISTS]).difference(daily):
                (self._lists / f"{at}.json").unlink()

    def times(self) -> list[int]:
        """Return when the recorded lists arrived, in order."""
        return sorted(int(one.stem) for one in self._lists.glob("*.json") if one.stem.isdecimal())

    def bans(self) -> VerifiedBanList | None:
        """Return the last list that arrived before its signer's cutoff."""
        for at in reversed(self.times()) if self.cutoffs else ():
            with suppress(P2pfleetError, Malformed):
                sealed = self._list(at).load()
                if sealed and at < self.cutoffs.get(sealed.signer, 0):
                    found = open_sealed(sealed)
                    return found if isinstance(found, VerifiedBanList) else None
        return None

    def _list(self, arrived_ms: int) -> JsonFile[Sealed | None]:
        return JsonFile(self._lists / f"{arrived_ms}.json", None, "Delete it.", Sealed)
