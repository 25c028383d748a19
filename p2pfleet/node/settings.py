"""Change preferences of the running node: validate them, save them in ``node.toml``, apply them."""

import re
import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

import trio
from msgspec.structs import replace

from p2pfleet.config.machine_share import default_settings
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.config.toml_file import ConfigError, read_toml
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.core.events import Event, NameChosen
from p2pfleet.core.model.energy import BOUNDS, DEFAULT_HEAT, Preferences
from p2pfleet.core.model.labels import SUBJECTS
from p2pfleet.core.rules.energy.words import RULES, rule_name
from p2pfleet.node.abilities import with_gpu
from p2pfleet.node.data_dir import pool_of
from p2pfleet.node.profiles import profile_of
from p2pfleet.node.telemetry_setup import (
    OpenSources,
    heat_warning,
    read_sources,
    reportable,
    unheard,
)
from p2pfleet.ports.replies.node import SettingsView
from p2pfleet.resources import resource_path
from p2pfleet.runtime.power.controller import PowerController
from p2pfleet.system import HAS_NAMESPACES, sleep, usable_cores, usable_memory
from p2pfleet.system.desktop.programs import hidden_programs

READ_AT_START: Final = frozenset({"memory_mb", "unit_cpu_s", "disk_mb", "gpu", "gpu_native"})
"""The editable keys that the sandbox, the browser and the store read only when they open."""


class Configured(Protocol):
    """The parts of a machine that adopt changed settings."""

    config: NodeConfig
    sources: OpenSources
    controller: PowerController

    @property
    def nodes(self) -> Sequence[Any]: ...

    async def tell(self, event: Event) -> None: ...

    async def resize(self) -> None: ...


class Settings:
    """The editable preferences of a machine.

    Imports of ``config.editing`` are lazy, so that tomlkit is loaded only when needed.
    """

    def __init__(self, machine: Configured) -> None:
        self._machine = machine
        self._file = machine.config.file or machine.config.data_dir / NODE_FILE
        self.changing = trio.Lock()

    def view(self, changed: Collection[str] = ()) -> SettingsView:
        """Return the preferences in force, and warnings about those that lack a sensor."""
        from p2pfleet.config.editing import editable_values

        config, memory_mb = self._machine.config, usable_memory().total // 2**20
        values = editable_values(config, self._machine.nodes[0].work_filter.choice)
        bounds = BOUNDS | {
            "cpu_percent": (1, 100),
            "slots": (1, usable_cores()),
            "memory_mb": (64, memory_mb),
            "total_memory_mb": (64, memory_mb),
            "unit_cpu_s": (1, 24 * 3600),
            "disk_mb": (64, 2**30),
        }
        return {
            "file": str(self._file),
            "profile": profile_of(config),
            "values": values,
            "bounds": {key: bounds[key] for key in values if key in bounds},
            "machine": {"cores": usable_cores(), "memory_mb": memory_mb},
            "sensors": sorted(reportable(config)),
            "subjects": list(SUBJECTS),
            "currency": config.meter.currency,
            "time_zone": time.strftime("%Z"),
            "warnings": unheard(config)
            + (heat_warning(config) if "max_cpu_celsius" in changed else [])
            + programs_warnings(config.energy)
            + (sleep.problems if config.energy.keep_awake else []),
        }

    async def change(self, changes: Mapping[str, Any]) -> SettingsView:
        """Save and apply ``changes``, and return the new :meth:`view`.

        Raises:
            P2pfleetError: The file would be invalid or cannot be written. Nothing has changed.
        """
        machine = self._machine
        async with self.changing:
            _check_machine_has(changes)
            found = await trio.to_thread.run_sync(self._save, changes)
            # The other settings, such as the telemetry sources, take effect at the next start.
            live = ["energy", "work", "display_name"]
            resized = changes.keys() & {"slots", "total_memory_mb"} and "memory_mb" not in changes
            if resized:
                live += ["slots", "memory_mb", "memory_mb_without_gpu", "total_memory_mb"]
            machine.config = replace(machine.config, **{key: getattr(found, key) for key in live})
            if "display_name" in changes:
                await machine.tell(NameChosen(found.display_name))
            if resized:
                await machine.resize()
            added = machine.sources.follow(found.energy)
            await machine.controller.reconfigure(found.energy, found.departures, added)
            for node in machine.nodes:
                await node.work_filter.reconfigure(
                    found.work, changes.keys(), node.driver.carry_out
                )
        view = self.view(changes.keys())
        view["warnings"] += gpu_warnings(True in (changes.get("gpu"), changes.get("gpu_native")))
        if pool := machine.config.worker and pool_of(machine.config.data_dir):
            view["warnings"].append(f"This ends with the run. To keep it, edit {pool / NODE_FILE}.")
        return view

    def _save(self, changes: Mapping[str, Any]) -> NodeConfig:
        from p2pfleet.config.editing import edited, replace_if_valid

        config = self._machine.config
        if self._file.resolve().is_relative_to(resource_path("nodes").resolve()):
            raise usage_error(
                "this node runs from a built-in profile, which cannot be changed.",
                suggest(
                    "Create your own configuration with '{}', and run without --profile.", "init"
                ),
            )
        if changes.get("gpu") is True:
            with_gpu(config)
        if changes.get("gpu") is False and config.gpu_flag:
            raise usage_error("this node was started with --gpu.", "Start it without that option.")
        if self._file.exists():
            text, _ = read_toml(self._file)
        else:  # write down the defaults that apply without a file
            base = "none" if config.network.parameters.testnet else "home"
            share = default_settings(config.data_dir) if config.total_memory_mb else {}
            text = "".join(f"{key} = {value}\n" for key, value in share.items())
            text += f'[energy]\nbased_on = "{base}"\n'
            if config.energy.run_without_cpu_sensor:
                text += "".join(f"{key} = {value}\n".lower() for key, value in DEFAULT_HEAT.items())
        load = partial(
            load_config,
            data_dir=config.data_dir,
            roles=config.roles,
            slots=None if "slots" in changes else config.slots,
            read_sections=read_sources,
            competes=config.competes,
        )
        try:
            return replace_if_valid(self._file, edited(text, changes, config), load)
        except ConfigError as error:
            if self._file.exists():
                load(self._file)  # a mistake that is in the file is reported with its line
            raise usage_error(" ".join(map(_of_field, error.mistakes)), error.advice) from error


def _of_field(mistake: str) -> str:
    """Name a setting as its form does. The line is one of a file that was never saved."""
    key, _, what = re.sub(r"^line \d+, (energy\.)?", "", mistake).partition(": ")
    return f"{rule_name(key) if key in RULES else key}: {what.rstrip('.')}."


def programs_warnings(preferences: Preferences) -> list[str]:
    """Say if the node cannot see all programs for which it should pause."""
    hidden = hidden_programs() if preferences.pause_for_programs else ""
    return [hidden] if hidden else []


def gpu_warnings(turned_on: bool) -> list[str]:
    """Return what else the owner has to do. A system unit's restrictions follow ``gpu``."""
    text = "If root installed the node's service, run 'p2pfleet service install' again for the GPU."
    return [text] if turned_on and HAS_NAMESPACES else []


def _check_machine_has(changes: Mapping[str, Any]) -> None:
    cores, memory_mb = usable_cores(), usable_memory().total // 2**20
    for key in ("slots", "total_memory_mb", "memory_mb"):
        most, unit = (cores, "cores") if key == "slots" else (memory_mb, "MiB")
        value = changes.get(key)
        if isinstance(value, int) and value > most:
            raise usage_error(
                f"{key} cannot be {value:,}: this node has only {most:,} {unit} to use.",
                suggest(
                    "Choose less. For a system service, change node.toml and run '{}' again, which "
                    "sizes the service's limits.",
                    "service install",
                ),
            )
