"""Choose the notice that a visitor's idle tab shows, and the download that its page announces."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Final, NamedTuple

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.rules.tabs import GENERATES, PRIVATE, UNCHECKED
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.node.tab_offer import AWAY, BUSY, EXCLUDED, skipped_by, skipped_by_all
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.tabs import Tab

UNSTATED_MB: Final = 100
"""The download that the page announces for a project that states none."""


class Notice(NamedTuple):
    """A sentence for a tab's user, and its heading if that is not "Waiting for work"."""

    text: str
    state: str = ""


NO_JOB: Final = Notice("No job is open to visitors now. The tab computes when one suits it.")
TAKEN: Final = Notice("A job suits this tab, but has no work for it at the moment.")
_PREPARING: Final = "Preparing a job"
FETCHING: Final = Notice("The project's server is fetching a job and checking it.", _PREPARING)
RETRYING: Final = Notice("The project's server could not check a job, and tries again.", _PREPARING)
_UNSUITED: Final = "No open job suits this tab"
_INSTALL: Final = "The installed program runs more jobs; see the project's page."
_REMEDIES: Final = {
    GENERATES: "Only the installed program can do that; see the project's page.",
    AWAY: "",
    BUSY: "",
    EXCLUDED: "",
}


class Outlook:
    """A gateway's open jobs as visitors may know them. A private job counts as no job.

    ``judge_table`` returns why a job's table excludes visitors, or ``None`` until it is here. Any
    job may be private before that, so nothing of its manifest is told.
    """

    def __init__(
        self, node: NodeState, judge_table: Callable[[Manifest], Awaitable[str | None]]
    ) -> None:
        self._node, self._judge_table = node, judge_table
        self._tables: dict[JobId, str] = {}
        self._public: list[tuple[Job, str]] = []
        self._unknown = False

    async def refresh(self, wall_ms: int) -> None:
        """Look at the open jobs again."""
        node = self._node
        self._tables = {job: why for job, why in self._tables.items() if job in node.jobs}
        for job in list(self._listed()):
            if job.id not in self._tables:
                why = await self._judge_table(job.manifest)
                self._tables |= {} if why is None else {job.id: why}
        known = [(job, self._tables.get(job.id)) for job in self._listed()]
        self._public = [
            (job, why or skipped_by_all(node, job, wall_ms))
            for job, why in known
            if why not in (None, PRIVATE)
        ]
        self._unknown = any(why is None and job.volunteer is not None for job, why in known)

    @property
    def no_job_suits(self) -> bool:
        """Whether public jobs are open, and no tab can compute any of them."""
        return bool(self._public) and not self._possible()

    def download_bytes(self) -> int:
        """Return the model size that Start agrees to: the project's, or that of a larger job."""
        described = self._node.consent.description
        stated_mb = (described.description.download_mb if described else 0) or UNSTATED_MB
        return max([stated_mb, *(_model_mb(job) for job in self._possible())]) << 20

    def notice(self, peer: PeerId, tab: Tab) -> Notice:
        """Say why the tab of the visitor ``peer`` may have no unit."""
        found = [
            (job, skipped_by(job, peer, tab.memory_bytes, tab.download_bytes))
            for job in self._possible()
        ]
        fitting = [job.visitors for job, why in found if not why]
        if any(visitors is not None and visitors.suits for visitors in fitting):
            return TAKEN
        if fitting:
            return RETRYING if all(one and one.refusal for one in fitting) else FETCHING
        for job, _ in found:
            if not skipped_by(job, peer, tab.memory_bytes, job.manifest.model_bytes):
                return Notice(
                    f"A job has a model of {_model_mb(job):,} MiB, more than you agreed to "
                    "download. Reload the page and press Start to take part.",
                    _UNSUITED,
                )
        if self._unknown:
            return FETCHING
        if not self._public:
            return NO_JOB
        why = (found or self._public)[-1][1]
        subject = "The open job" if len(self._public) == 1 else "One of the jobs"
        text = f"{subject} is skipped because {why.rstrip('.')}. {_REMEDIES.get(why, _INSTALL)}"
        return Notice(f"{text.strip()} This tab computes when a job suits it.", _UNSUITED)

    def _possible(self) -> list[Job]:
        """Return the public jobs that some tab may get, now or after the gateway's next attempt."""
        return [job for job, why in self._public if why in ("", UNCHECKED)]

    def _listed(self) -> Iterator[Job]:
        lists = self._node.consent.lists
        return (job for job in self._node.jobs.values() if lists(job.manifest.publisher))


def _model_mb(job: Job) -> int:
    return -(-job.manifest.model_bytes >> 20)
