"""The owner's work filter: the configured lists, plus the changes made while the node runs."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta

from p2pfleet.core.model.ids import PeerId, parse_peer

SHARE_MAX: Final = 1_000
PUBLISHERS_MAX: Final = 1_024

Weight = Annotated[int, Meta(ge=1, le=SHARE_MAX)]


class Choice(msgspec.Struct, frozen=True):
    """The work filter. The default accepts every job and gives all publishers equal shares.

    Jobs of ``deny`` publishers never run, and those of ``allow`` publishers run whatever their
    subject. Other jobs run if ``strangers`` is set, filtered by ``subjects`` (empty: all) and
    ``not_subjects``. ``shares`` are fair-share weights, 1 by default.
    """

    strangers: bool = True
    allow: tuple[PeerId, ...] = ()
    deny: tuple[PeerId, ...] = ()
    subjects: tuple[str, ...] = ()
    not_subjects: tuple[str, ...] = ()
    shares: tuple[tuple[PeerId, int], ...] = ()

    @property
    def weights(self) -> dict[PeerId, int]:
        return dict(self.shares)


class Said(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Run-time overrides of the filter, by peer id text. ``None`` or no entry means no override."""

    allowed: dict[str, bool] = {}
    shares: dict[str, Weight] = {}
    strangers: bool | None = None
    subjects: tuple[str, ...] | None = None
    not_subjects: tuple[str, ...] | None = None

    def over(self, configured: Choice) -> Choice:
        """Apply the overrides to ``configured``. Raises :class:`Malformed` for a bad peer id."""
        allowed = {parse_peer(text): yes for text, yes in self.allowed.items()}
        weights = configured.weights | {parse_peer(text): n for text, n in self.shares.items()}
        allow = [peer for peer in configured.allow if peer not in allowed]
        deny = [peer for peer in configured.deny if peer not in allowed]
        return Choice(
            strangers=configured.strangers if self.strangers is None else self.strangers,
            allow=tuple(sorted([*allow, *(peer for peer, yes in allowed.items() if yes)])),
            deny=tuple(sorted([*deny, *(peer for peer, yes in allowed.items() if not yes)])),
            subjects=configured.subjects if self.subjects is None else self.subjects,
            not_subjects=(
                configured.not_subjects if self.not_subjects is None else self.not_subjects
            ),
            shares=tuple(sorted(weights.items())),
        )
