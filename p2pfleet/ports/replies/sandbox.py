"""Replies that describe the sandbox, the tabs that compute for a node, and a unit's trial run."""

from typing import NotRequired, TypedDict

from p2pfleet.ports.control import ControlMethod
from p2pfleet.ports.sandbox import BackendView, ModelSignature, PropertyView


class SandboxView(TypedDict):
    grade: str
    reason: str
    advice: str
    backend: NotRequired[BackendView]
    numeric_class: str
    onnxruntime: str
    properties: list[PropertyView]


class TabView(TypedDict):
    state: str
    job: str | None
    gpu: bool
    skips: str | None


class DeviceName(TypedDict):
    id: str
    name: str


class DeviceView(DeviceName, TabView):
    paired_ms: int
    seen_ms: int
    units: int


class ProbeView(TypedDict):
    """The last probe of the GPU. ``verdict`` is a clause; ``adapter`` is empty if there is none."""

    adapter: str
    passed: bool
    verdict: str


class GpuWork(TypedDict):
    """The GPU's part of the units that a machine has computed for others since its start.

    ``share`` is between 0 and 1. ``reason`` says why it has none, or why it did not get a job.
    """

    units: int
    all_units: int
    share: float
    reason: str | None


class BrowserView(TabView):
    gpu_work: NotRequired[GpuWork | None]
    probe: NotRequired[ProbeView | None]
    tabs: int
    units: int
    problem: str | None


class NativeGpuView(TypedDict):
    """One device. ``speed`` is its rate over a native slot's, on the last model that it loaded."""

    name: str
    description: str
    state: str
    job: str | None
    speed: float | None
    units: int


class NativeGpusView(TypedDict):
    """The GPUs that PyTorch uses. ``problem`` says why there is none.

    ``refusals`` has the latest reasons for which a job was left to the processor.
    """

    confinement: str
    pytorch: str | None
    problem: str | None
    refusals: list[str]
    devices: list[NativeGpuView]
    work: GpuWork


class PairedView(TypedDict):
    paired: list[DeviceView]
    url: str | None
    code_expires_ms: NotRequired[int | None]
    problem: str | None
    only: NotRequired[bool]


class TabsView(PairedView):
    gpu: BrowserView | None
    browser: BrowserView | None
    native_gpus: NotRequired[NativeGpusView | None]
    backend: BackendView


class PairingCode(TypedDict):
    url: str
    code: str
    expires_ms: int
    warning: str | None


class LimitView(TypedDict):
    """A limit as the job asks for it, as the owner grants it, and as it applies."""

    job: float
    owner: float
    applied: float


class ModelView(TypedDict):
    bytes: int
    admitted: bool | None
    reason: str


class TensorView(TypedDict):
    name: str
    dtype: str
    shape: list[int]
    bytes: int
    first: list[bool | int | float | str]


class FaultView(TypedDict):
    kind: str
    reason: str


class UnitRun(TypedDict):
    """See ``runtime.executor.unit_run``."""

    job: str
    name: str
    publisher: str
    unit: int
    batch: int | None
    sandbox: SandboxView
    beyond: str
    limits: dict[str, LimitView]
    model: ModelView
    inputs: list[TensorView]
    outputs: list[TensorView]
    digest: str | None
    output_bytes: int | None
    cpu_ms: int | None
    wall_ms: int | None
    fault: FaultView | None
    volunteer: str
    state: str
    certified_digest: str | None
    agrees: bool | None


SIGNATURE = ControlMethod[ModelSignature]("signature")
RUN_UNIT = ControlMethod[UnitRun]("unit_run")
DEVICES = ControlMethod[TabsView]("devices")
DEVICE_PAIR = ControlMethod[PairingCode]("device_pair")
DEVICE_REMOVE = ControlMethod[DeviceName]("device_remove")
