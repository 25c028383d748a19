"""Discard what unlisted publishers signed before it is forwarded, handled or recorded."""

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.state.node.job_registry import JOBS_MAX
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.messages import JobsSummary


def forwards(node: Node, publisher: PeerId) -> bool:
    """Return whether to pass on a publisher's gossip. A node that is still starting cannot tell."""
    return node.restored and node.roster.member(publisher) and node.admits(publisher)


class UnlistedFilter:
    """Filters events. Outside a project it discards only the frames of unknown jobs.

    A peer with another description holds such jobs, and would deliver them in
    answer to every summary. So the filter remembers which ones each connected peer has delivered,
    and lists them as known in the summaries for that peer.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._delivered: dict[PeerId, dict[JobId, PeerId]] = {}

    def discards(self, event: ev.Event) -> bool:
        """Return whether the core need not see an event."""
        node = self._node
        match event:
            case ev.FrameReceived(frame=frame):
                return frame.frame.job not in node.jobs
            case ev.FramesSummaryReceived(peer=peer, job=job):
                publisher = self._delivered.get(peer, {}).get(job)
            case ev.ManifestReceived(source=source, manifest=manifest):
                publisher = manifest.manifest.publisher
                if not node.admits(publisher) and source in node.membership.connected:
                    jobs = self._delivered.setdefault(source, {})
                    jobs[manifest.job] = publisher
                    if len(jobs) > JOBS_MAX:
                        del jobs[next(iter(jobs))]
            case ev.ClosureReceived(closure=closure) if closure.closure.job not in node.jobs:
                publisher = closure.closure.publisher
            case ev.JobsRecordReceived(record=record) if node.restored:
                publisher = record.record.publisher
            case ev.SnapshotReceived(snapshot=snapshot):
                publisher = snapshot.snapshot.publisher
            case ev.PeerDisconnected(peer=peer):
                self._delivered.pop(peer, None)
                return False
            case _:
                return False
        return publisher is not None and not node.admits(publisher)

    def summary_for(self, peer: PeerId, summary: JobsSummary) -> JobsSummary:
        """Return ``summary`` with the jobs that ``peer`` need not deliver again."""
        delivered = self._delivered.get(peer, {})
        unwanted = [job for job, publisher in delivered.items() if not self._node.admits(publisher)]
        if not unwanted:
            return summary
        return JobsSummary(summary.open, tuple(sorted({*[*unwanted, *summary.closed][:JOBS_MAX]})))
