"""Change preferences of the running node: validate them, save them in ``node.toml``, apply them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from p2pfleet.config.machine_share import default_settings
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.config.toml_file import read_toml
from p2pfleet.core.errors import usage_error
from p2pfleet.core.events import Event
from p2pfleet.core.model.labels import SUBJECTS
from p2pfleet.node.telemetry_setup import OpenSources, read_sources, unheard
from p2pfleet.node.work_filter import WorkFilter
from p2pfleet.resources import resource_path
from p2pfleet.runtime.power.controller import PowerController


class Settings:
    """The editable preferences. ``tell`` passes an event to the core.

    Imports of ``config.editing`` are lazy, so that tomlkit is loaded only when needed.
    """

    def __init__(
        self,
        config: NodeConfig,
        controller: PowerController,
        sources: OpenSources,
        work_filter: WorkFilter,
        tell: Callable[[Event], Awaitable[None]],
    ) -> None:
        self._config = config
        self._file = config.file or config.data_dir / NODE_FILE
        self._controller = controller
        self._sources = sources
        self._work_filter = work_filter
        self._tell = tell
        self._changing = trio.Lock()

    def view(self) -> dict[str, Any]:
        """Return the preferences in force, and warnings about those that lack a sensor."""
        from p2pfleet.config.editing import editable_values

        return {
            "file": str(self._file),
            "values": editable_values(self._controller.preferences, self._work_filter.choice),
            "subjects": list(SUBJECTS),
            "currency": self._config.meter.currency,
            "warnings": unheard(self._config),
        }

    async def change(self, changes: Mapping[str, Any]) -> dict[str, Any]:
        """Save and apply ``changes``, and return the new :meth:`view`.

        Raises:
            P2pfleetError: The file would be invalid or cannot be written. Nothing has changed.
        """
        async with self._changing:
            found = await trio.to_thread.run_sync(self._save, changes)
            # The other settings, such as the telemetry sources, take effect at the next start.
            self._config = replace(self._config, energy=found.energy, work=found.work)
            added = self._sources.follow(found.energy)
            await self._controller.reconfigure(found.energy, found.departures, added)
            await self._work_filter.reconfigure(found.work, changes.keys(), self._tell)
        return self.view()

    def _save(self, changes: Mapping[str, Any]) -> NodeConfig:
        from p2pfleet.config.editing import edited, replace_if_valid

        config = self._config
        if self._file.resolve().is_relative_to(resource_path("nodes").resolve()):
            raise usage_error(
                "this node runs from a built-in profile, which cannot be changed.",
                "Create your own configuration with 'p2pfleet init', and run without --profile.",
            )
        if self._file.exists():
            text, _ = read_toml(self._file)
        else:  # write down the defaults that apply without a file
            base = "none" if config.network.parameters.testnet else "home"
            share = default_settings(config.data_dir) if config.total_memory_mb else {}
            text = "".join(f"{key} = {value}\n" for key, value in share.items())
            text += f'[energy]\nbased_on = "{base}"\n'
        load = partial(
            load_config,
            data_dir=config.data_dir,
            roles=config.roles,
            slots=config.slots,
            read_sections=read_sources,
        )
        return replace_if_valid(self._file, edited(text, changes, config.energy), load)
