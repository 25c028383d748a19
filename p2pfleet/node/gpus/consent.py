"""Turn the native GPUs on: the owner's consent, and the publishers that it covers.

Consent to the browser's GPU does not count here, since that leaves every model in a sandbox.
"""

from typing import Final

from msgspec.structs import replace

from p2pfleet.config.devices import DevicesConfig
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.node.gpus.pytorch import NO_DRIVER, UNTRIED, install_notice, may_have_gpu

EXPERIMENTAL: Final = "This is experimental, and has been tried on only one model of GPU."
NO_SANDBOX: Final = (
    "The language models of trusted publishers run on the GPU through PyTorch, with no sandbox. A "
    "harmful model, from such a publisher or from a thief of its key, could read, change or send "
    "your files and run programs as you."
)
_ON_TOP: Final = "The GPU's memory and power, and those of PyTorch, come on top of your limits."


def why_not_native(config: NodeConfig) -> str:
    """Return why this machine could use no native GPU for other publishers, if it could not."""
    if not config.slots or config.devices.only:
        return "this machine itself runs no units"
    return "" if may_have_gpu(config.devices) else NO_DRIVER


def native_terms(devices: DevicesConfig) -> str:
    """Return what the owner agrees to."""
    warning = UNTRIED.get(devices.native_device.partition(":")[0], "")
    parts = NO_SANDBOX, _ON_TOP, EXPERIMENTAL, warning, install_notice(devices)
    return " ".join(filter(None, parts))


def with_native(config: NodeConfig) -> NodeConfig:
    """Return ``config`` with the native GPUs on."""
    return replace(config, devices=replace(config.devices, gpu_native=True))
