"""The publisher's record of the votes behind a copy of an earlier key's job."""

from collections.abc import Collection

import msgspec

from p2pfleet.core.model.ids import PeerId


class EarlierVotes(msgspec.Struct, frozen=True):
    """Who voted in a job of an earlier key. The votes are not valid for its copy.

    Attributes:
        peers: The voters.
        units: For each settled unit that volunteers computed, its voters' places in ``peers``; none
            if the publisher executed it too.
        caught: The places of those that an earlier key has caught since the job was published.
    """

    peers: tuple[PeerId, ...] = ()
    units: dict[int, tuple[int, ...]] = {}
    caught: tuple[int, ...] = ()

    def counts(self) -> dict[int, int]:
        """Return the number of votes that each of ``units`` rests on."""
        return {unit: len(voters) for unit, voters in self.units.items()}

    def void(self, caught: Collection[PeerId]) -> set[int]:
        """Return the units whose voters were all caught, then or among those ``caught`` since."""
        places = {*self.caught, *(at for at, peer in enumerate(self.peers) if peer in caught)}
        return {unit for unit, voters in self.units.items() if voters and places.issuperset(voters)}
