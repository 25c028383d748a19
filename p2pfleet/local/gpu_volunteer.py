"""``generate --gpu``: a volunteer that has this machine's GPUs, and works for one publisher.

A publisher's own results count as certain, and judge those of volunteers. A GPU's must do neither,
so it gets a node and a key of its own, and the publisher samples its rows like anybody's. The key
stays in the publisher's data folder, by which the publisher knows to trust it.
"""

from __future__ import annotations

import secrets
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store import load_or_create_identity, peer_of
from p2pfleet.config.devices import DevicesConfig
from p2pfleet.config.node_file import NODE_FILE, gpu_settings
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import P2pfleetError, option, usage_error, uses_keywords
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.local.fork_server import PROGRAM
from p2pfleet.local.nodes import DISK_MB
from p2pfleet.node.data_dir import join_network, remembered_network
from p2pfleet.node.gpus import pytorch
from p2pfleet.node.gpus.consent import EXPERIMENTAL
from p2pfleet.node.project.joining.invitation import store_admission
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.node import STATUS, Status
from p2pfleet.ports.replies.sandbox import NativeGpusView
from p2pfleet.publishing.node.own_machines import GPU_FOLDER
from p2pfleet.runtime.crypto import membership
from p2pfleet.system import usable_memory
from p2pfleet.system.processes import DETACHED

if TYPE_CHECKING:
    from p2pfleet.convert import Converter

CONNECT_S, LOOK_S, STOP_S = 60.0, 1.0, 10.0
STARTS_MAX: Final = 3
_INVITATION_MS: Final = 24 * 3_600_000
_ADDRESSES_MAX: Final = 4
_UNSANDBOXED: Final = f"On the GPU, the model runs without a sandbox. {EXPERIMENTAL}"
_ON_PROCESSOR: Final = "The GPU is not used: {}. The job goes on without it."


def usable_gpus(data_dir: Path, converter: Converter) -> DevicesConfig | None:
    """Return the settings of the GPUs, after installing PyTorch if the user agrees.

    If there is none, it warns of what is missing, and returns ``None``. Blocks.

    Raises:
        P2pfleetError: The settings are invalid, or PyTorch is missing and cannot be installed.
    """
    devices = gpu_settings(data_dir)
    if notice := pytorch.install_notice(devices):
        if not pytorch.may_have_gpu(devices):
            converter.warn(_ON_PROCESSOR.format(pytorch.NO_DRIVER))
            return None
        if not converter.agrees(question := f"{_UNSANDBOXED} {notice}"):
            flag = option("install_converter" if uses_keywords() else "yes", True)
            raise usage_error(question, f"To install it, add {flag}")
        pytorch.install(devices, converter)
    converter.status("looking for a GPU")
    found = pytorch.find_gpus(devices)
    if found.problem:
        remedy = " Check the settings gpu_python and gpu_device." if devices.gpu_python else ""
        converter.warn(_ON_PROCESSOR.format(found.problem) + remedy)
        return None
    names = ", ".join(f"{name} ({description})" for name, description in found.devices)
    converter.note(f"PyTorch {found.pytorch} has found {names}. {_UNSANDBOXED}")
    if warning := pytorch.UNTRIED.get(devices.native_device.partition(":")[0]):
        converter.warn(warning)
    return devices


class GpuVolunteer:
    """Runs the volunteer for the publisher in ``data_dir``, and says if it is not used.

    A second command of that publisher uses the first one's volunteer, and later starts its own.

    Attributes:
        warnings: All that was passed to ``warn``.
    """

    def __init__(self, data_dir: Path, devices: DevicesConfig, warn: Callable[[str], None]) -> None:
        self._data_dir, self._folder, self._devices = data_dir, data_dir / GPU_FOLDER, devices
        self._warn, self.warnings = warn, list[str]()
        self._addresses: Sequence[str] = ()
        self._process: subprocess.Popen[bytes] | None = None
        self._starts, self._finished = 0, False
        self._stopping, self._watcher = (
            threading.Event(),
            threading.Thread(target=self._watch, daemon=True),
        )
        self._seen: NativeGpusView | None = None

    async def join(self, publisher: Link, chosen: Sequence[str]) -> None:
        """Start it, and wait until it is connected, so that the job is sized for it.

        ``chosen`` are the only volunteers that may have the job's keys, if it names any.
        """
        await trio.to_thread.run_sync(self._start, await STATUS.call(publisher), chosen)

    def _start(self, publisher: Status, chosen: Sequence[str]) -> None:
        pause = trio.from_thread.check_cancelled
        network = remembered_network(self._data_dir)
        assert network is not None
        join_network(self._folder, network)
        seed = load_or_create_identity(
            self._folder / "identity.key", network.terms, lambda *_: pause()
        )
        self._addresses = publisher["addresses"][:_ADDRESSES_MAX]
        if why := self._exclusion(network, peer_of(seed), chosen):
            self._tell(why)
            return
        write_file(self._folder / NODE_FILE, self._settings(publisher["peer"]))
        deadline = time.monotonic() + CONNECT_S
        while time.monotonic() < deadline and self._starts <= STARTS_MAX:
            if (status := self._look()) and status["peers"]:
                break
            pause()
            time.sleep(LOOK_S / 10)
        self._watcher.start()

    def finish(self) -> NativeGpusView | None:
        """Return what the GPUs have done. The task is over, so its copies can be deleted."""
        self._finished = True
        if self._watcher.is_alive():
            self._stopping.set()
            self._watcher.join()
            self._look()
        return self._seen

    def close(self) -> None:
        """Stop the volunteer, if this command has started it."""
        self._stopping.set()
        if self._watcher.is_alive():
            self._watcher.join()
        if (process := self._process) is None or process.poll() is not None:
            return
        with suppress(subprocess.TimeoutExpired):
            process.communicate(timeout=STOP_S)  # it ends with its input
        process.kill()
        process.wait()
        if self._finished:
            shutil.rmtree(self._folder / "packs", ignore_errors=True)
            for file in self._folder.glob("node.sqlite*"):
                file.unlink(missing_ok=True)

    def _exclusion(self, network: NetworkFile, peer: PeerId, chosen: Sequence[str]) -> str:
        """Return why this volunteer cannot get the job; an owner admits it to a closed network."""
        if not self._addresses:
            return "the publisher's node is offline"
        if chosen and peer_text(peer) not in chosen:
            return f"{option('volunteers')} lacks its key, {peer_text(peer)}"
        if not network.terms.closed or peer in membership.listed(network):
            return ""
        if network.owner != (signer := folder_key(self._data_dir)).peer:
            return f"only the owner of this closed network can admit its key, {peer_text(peer)}"
        _, text = membership.write_invitation(
            network, signer, secrets.token_bytes(32),
            name="gpu", uses=1, life_ms=_INVITATION_MS, now_ms=int(time.time() * 1000),
        )  # fmt: skip
        store_admission(self._folder, membership.read_invitation(text), peer)
        return ""

    def _settings(self, publisher: str) -> str:
        """Its one slot checks the GPUs. The other cores are left to the publisher's own share."""
        import tomlkit

        memory_mb = min(2**20, usable_memory().total >> 20)
        return tomlkit.dumps({
            "slots": 1, "memory_mb": memory_mb, "total_memory_mb": memory_mb, "unit_cpu_s": 86400,
            "disk_mb": DISK_MB, "custody_mb": 0, "heard_days": 0, "browser": False,
            "listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False,
            **self._devices.native_keys, "trusted_publishers": [publisher],
            "work": {"strangers": False, "allow": [publisher]}, "energy": {"based_on": "none"},
        })  # fmt: skip

    def _watch(self) -> None:
        while not self._stopping.wait(LOOK_S):
            self._look()

    def _look(self) -> Status | None:
        """Ask for its status and pass on what has gone wrong. Start it if it does not run."""
        try:
            status = STATUS.call_sync(ControlClient(self._folder))
        except P2pfleetError:
            if not self._stopping.is_set() and (
                self._process is None or self._process.poll() is not None
            ):
                self._spawn()
            return None
        self._seen = status["devices"].get("native_gpus")
        for why in [self._seen["problem"], *self._seen["refusals"]] if self._seen else ():
            if why:
                self._tell(why)
        return status

    def _spawn(self) -> None:
        self._starts += 1
        if self._starts > STARTS_MAX:
            self._tell(f"its node has ended; see {self._folder / 'node.log'}")
            return
        command = [*PROGRAM, "work", "beside", str(self._data_dir), *self._addresses]
        with (self._folder / "node.log").open("ab" if self._starts > 1 else "wb") as log:
            self._process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=log, stderr=log, **DETACHED
            )

    def _tell(self, why: str) -> None:
        if (text := _ON_PROCESSOR.format(why)) not in self.warnings:
            self.warnings.append(text)
            self._warn(text)


def share_text(seen: NativeGpusView | None) -> str:
    """Say what the GPUs have done since the command started; a resumed task may have more."""
    if not (seen and (units := seen["work"]["units"])):
        is_sound = seen and not (seen["problem"] or seen["refusals"])
        late = ": none was left when it was ready" if is_sound else ""
        return f"in this run, the GPU has answered no prompt{late}"
    return f"in this run, the GPU has answered {units:,} of the prompts"
