"""The methods of the control socket."""

from __future__ import annotations

from p2pfleet.core.model.ids import JobId
from p2pfleet.node.ban_service import BanService
from p2pfleet.node.car.service import CarService
from p2pfleet.node.jobs.job_control import JobControl
from p2pfleet.node.jobs.job_service import JobService
from p2pfleet.node.jobs.job_views import JobViews
from p2pfleet.node.methods.choices import ChoiceMethods
from p2pfleet.node.methods.devices import DeviceMethods
from p2pfleet.node.methods.energy import EnergyMethods
from p2pfleet.node.methods.peers import PeerMethods
from p2pfleet.node.methods.reputation import ReputationMethods
from p2pfleet.node.project.figures.service import FiguresService
from p2pfleet.node.project.web.host_watch import HostWatch
from p2pfleet.node.rpc import rpc_methods
from p2pfleet.node.service import NodeService

JOB = JobId(b"\xab" * 32)
SERVICES = (
    NodeService, JobViews, JobService, JobControl, BanService, FiguresService, HostWatch,
    CarService, PeerMethods, EnergyMethods, ChoiceMethods, DeviceMethods, ReputationMethods,
)  # fmt: skip
# Without their fields: a request that passes the checks fails with an AttributeError.
METHODS = rpc_methods(
    [object.__new__(one) for one in SERVICES],
    lambda _: JOB,
)
