"""Print the result of ``join``: the project, warnings, and the commands that come next."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from p2pfleet import __version__
from p2pfleet.cli.node.abilities import ability_lines
from p2pfleet.cli.node.init import next_command
from p2pfleet.cli.node.profiles.choice import car_lacks_data, change_lines
from p2pfleet.cli.output import Output
from p2pfleet.cli.project.admission import start_by
from p2pfleet.cli.project.join_consent import abilities_of
from p2pfleet.core.errors import suggest
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.rules.required import is_newer
from p2pfleet.node.agreement.sandbox_check import check_sandbox
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.folders import share_of
from p2pfleet.node.project.joining.agreement import may_start
from p2pfleet.node.project.joining.plan import Joined, JoinPlan
from p2pfleet.ports.replies.node import AbilitiesView
from p2pfleet.service.installed import Service, start_command


@dataclass(frozen=True)
class Outcome:
    """A machine that has joined. It may have a ``running`` node, and an installed ``service``."""

    plan: JoinPlan
    joined: Joined
    worker: bool
    running: bool
    service: Service | None

    @property
    def startable(self) -> bool:
        """Whether there is a volunteer's node to start, now or as a service."""
        return self.plan.config.slots > 0 and not (self.running or self.worker)

    @property
    def selected(self) -> Path:
        """The folder that later commands name."""
        if self.worker:
            return self.plan.home.parent
        return self.plan.home if self.plan.config.slots else self.joined.folder

    @property
    def next(self) -> str:
        """The command to run next."""
        if not may_start(self.plan.config):
            return f"p2pfleet agreement accept{folder_option(self.selected)}"
        if car_lacks_data(self.plan.home):
            return next_command(self.plan.profile, self.selected)
        if self.running and self.plan.config.slots:
            return f"p2pfleet status{folder_option(self.selected)}"
        if self.service:
            return " ".join(["p2pfleet", *start_command(self.plan.home)])
        return next_command(self.plan.profile, self.selected)

    def hints(self, starts: bool) -> list[str]:
        """Return the lines that say how to go on. With ``starts``, this command runs the node."""
        lines = [] if starts else [f"next      {self.next}"]
        if self.startable and not self.service:
            lines.append(f"service   p2pfleet service install{folder_option(self.selected)}")
        return lines


def note_obstacles(output: Output, plan: JoinPlan) -> None:
    """Say what may keep the machine from computing for the project."""
    offer = plan.offer
    if not plan.config.slots:
        output.note(suggest("This machine runs no units. To volunteer it: {}", "profile volunteer"))
    if offer.project is not None and offer.out_of_reach:
        listed = offer.project.network.bootstrap
        where = "no public IPv4 address or name" if listed else "no address"
        output.note(
            f"Warning: the project lists {where}, so outside its owner's LAN this machine will "
            f"probably find no peers. Ask {offer.project.description.contact or 'the owner'} to "
            "give it a server: p2pfleet project update --add-host NAME"
        )
    if offer.invitation is not None and not (plan.member or offer.admitted):
        output.note(start_by(offer.invitation))


def print_result(output: Output, outcome: Outcome, hints: list[str]) -> None:
    """Print the document, or the lines followed by ``hints``."""
    plan, folder, peer = outcome.plan, outcome.joined.folder, peer_text(outcome.joined.peer)
    offer, able = plan.offer, abilities_of(plan)
    output.result(
        {
            "peer": peer,
            "project": None if offer.project is None else offer.project.view(),
            "network": {"name": offer.network.parameters.name, "id": offer.network.id.hex()},
            "profile": plan.profile,
            "data_dir": str(plan.home),
            "folder": str(folder),
            "share": share_of(folder),
            "running": outcome.running,
            "sandbox": check_sandbox(plan.config).view() if plan.config.slots else None,
            "abilities": able,
            "next": outcome.next,
        },
        [
            f"joined    {offer.name}{' (already)' if plan.member else ''}",
            *(change_lines(plan.change) if plan.change else []),
            *(_volunteer_lines(outcome, able) if able else []),
            f"peer id   {peer}",
            f"folder    {folder}",
            *hints,
        ],
    )


def _volunteer_lines(outcome: Outcome, able: AbilitiesView) -> Iterator[str]:
    config, project = outcome.plan.config, outcome.plan.offer.project
    if check_sandbox(config).problem and able["work"][0]["can"] == "no":
        yield "warning   this machine runs no jobs yet; see above"
    if project is not None and is_newer(project.required.release, __version__):
        yield (  # nobody sees what a service prints
            f"warning   the project requires p2pfleet {project.required.release} or newer, so "
            "this machine runs none of its jobs until: p2pfleet upgrade"
        )
    yield from ability_lines(able, outcome.joined.folder)
    if not (outcome.worker or config.devices.any_gpu or config.devices.browser or able["trust"]):
        where = folder_option(outcome.selected)
        yield f"GPU       off; to give it too: p2pfleet work gpu on{where}"
