"""The ``devices_*`` keys, ``gpu*`` and ``browser`` of ``node.toml``: the owner's tabs and GPUs."""

import ipaddress
import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta

from p2pfleet.config.page import Address, FileName, Port, pem_files
from p2pfleet.config.sections import keys_of
from p2pfleet.config.toml_file import Mistakes

DEFAULT_DEVICES_PORT: Final = 8743
BROWSER_MB: Final = 512
"""What a browser on this machine takes before it has a job."""
TAB_MB: Final = 128
"""What each of several tabs adds to that, with its engine."""
DEVICE_VARIABLE, PYTHON_VARIABLE = "P2PFLEET_GPU_DEVICE", "P2PFLEET_GPU_PYTHON"
_DEVICE: Final = re.compile(r"(cuda|xpu)(:(0|[1-9]\d?))?|mps|cpu", re.ASCII)
_URL: Final = re.compile(
    r"https?://([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d{1,5})?(/[\w./~%-]*)?", re.ASCII
)


class DevicesConfig(msgspec.Struct, frozen=True):
    """How paired devices reach the node, and which tabs compute.

    Attributes:
        port: ``None`` for the port of the first pairing, which is the default if that was free.
        listen: An IP address of this machine. ``None`` for all, or for loopback if the node's
            peers can reach it only there.
        url: The address that devices open, ending in a slash, if it is not this machine's own.
        certificate: A PEM file with the certificate chain, for HTTPS.
        key: A PEM file with the private key, unless ``certificate`` holds it too.
        only: Other publishers' units run only in tabs.
        gpu: A browser on this machine is one more tab, for the sake of its GPU.
        browser: Strangers' units run only in a browser, which the node starts. ``None`` for yes on
            the systems without the Linux sandbox.
        gpu_native: Trusted publishers' language models run on the GPUs, without a sandbox.
        gpu_device: The devices of PyTorch for that; ``None`` for ``cuda``.
        gpu_python: A Python that has PyTorch; ``None`` for the one that p2pfleet installs.
    """

    port: Port | None = None
    listen: Address | None = None
    url: Annotated[str, Meta(max_length=300)] | None = None
    certificate: FileName | None = None
    key: FileName | None = None
    only: bool = False
    gpu: bool = False
    browser: bool | None = None
    gpu_native: bool = False
    gpu_device: Annotated[str, Meta(max_length=40)] | None = None
    gpu_python: FileName | None = None

    @property
    def native_device(self) -> str:
        """The device of PyTorch. Without a number, it stands for all of its kind."""
        return self.gpu_device or "cuda"

    @property
    def native_keys(self) -> dict[str, bool | str]:
        """The keys that turn these native GPUs on. A service would lack our variables."""
        named = {"gpu_device": self.gpu_device, "gpu_python": self.gpu_python}
        return {"gpu_native": True, **{key: value for key, value in named.items() if value}}

    @property
    def any_gpu(self) -> bool:
        """Whether a GPU is used, through the browser or natively."""
        return self.gpu or self.gpu_native


DEVICES_KEYS: Final = {
    name if name.startswith(("gpu", "browser")) else f"devices_{name}": kind
    for name, kind in keys_of(DevicesConfig).items()
}


def browser_memory_mb(unit_mb: int, total_mb: int | None) -> int:
    """Return the memory for the GPU's browser and its unit. One native unit still fits beside."""
    wanted_mb = BROWSER_MB + unit_mb
    return wanted_mb if total_mb is None else min(wanted_mb, total_mb - unit_mb)


def checked_devices(values: Mapping[str, Any], origin: Path, mistakes: Mistakes) -> DevicesConfig:
    """Collect the keys of ``DEVICES_KEYS``. Files are relative to the folder ``origin``."""
    found = {key.removeprefix("devices_"): values[key] for key in DEVICES_KEYS if key in values}
    try:
        ipaddress.ip_address(found.get("listen", "::"))
    except ValueError:
        mistakes.add(
            "devices_listen", f'{found["listen"]!r} is not an IP address, such as "192.168.1.5"'
        )
    if "url" in found and not _URL.fullmatch(found["url"]):
        mistakes.add(
            "devices_url",
            f'{found["url"]!r} is not a URL like "https://node.example.org/", without ? or #',
        )
    elif "url" in found:
        found["url"] = found["url"].rstrip("/") + "/"
    found |= _native_gpu(found, origin, mistakes)
    return DevicesConfig(**found | pem_files(found, "devices_", origin, mistakes))


def _native_gpu(found: Mapping[str, Any], origin: Path, mistakes: Mistakes) -> dict[str, Any]:
    """Return the device and the Python. Variables name them where there is no ``node.toml``."""
    device = found.get("gpu_device") or os.environ.get(DEVICE_VARIABLE) or None
    if device and not _DEVICE.fullmatch(device):
        where = "" if "gpu_device" in found else f" (from {DEVICE_VARIABLE})"
        text = f'{device[:40]!r}{where} is no device; write "cuda", "cuda:1", "mps", "xpu" or "cpu"'
        mistakes.add("gpu_device", text)
    python = found.get("gpu_python") or os.environ.get(PYTHON_VARIABLE) or None
    if python:  # its links are not resolved, since an environment's Python is one
        base = origin if "gpu_python" in found else Path.cwd()
        on_path = None if os.path.dirname(python) else shutil.which(python)
        python = str(base / os.path.expanduser(on_path or python))
    return {"gpu_device": device, "gpu_python": python}
