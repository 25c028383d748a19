"""A volunteer that claims whatever it can, without regard for the others' assignments."""

from msgspec.structs import replace

from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.volunteer.assignments import Assignments, ExpectedWorkers


class _Alone(Assignments):
    def expect(self, shard: int, workers: ExpectedWorkers) -> None:
        super().expect(shard, replace(workers, connected=(), publisher=()))


def ignore_assignments(node: Node) -> None:
    """Make the node expect none of its connected peers to work on its jobs."""
    for job in node.jobs.values():
        if job.volunteer is not None and not isinstance(job.volunteer.assignments, _Alone):
            job.volunteer.assignments = _Alone(node.me)
