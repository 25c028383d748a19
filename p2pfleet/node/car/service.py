"""The control socket's methods for setting up a car."""

import logging
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.adapters.telemetry.car_search import PRODUCTS
from p2pfleet.core.errors import usage_error
from p2pfleet.node.car.answers import Answers, connection, described, saved_sources
from p2pfleet.node.car.rules_text import car_sources, is_car, terms
from p2pfleet.node.car.saving import reloaded
from p2pfleet.node.car.trial import Trial
from p2pfleet.node.rpc import rpc
from p2pfleet.node.service import NodeService
from p2pfleet.node.telemetry_setup import source_name
from p2pfleet.ports.replies.car import CarView, Saved

log = logging.getLogger(__name__)

TRIAL_S: Final = 900.0
"""After so long, a trial that nobody has saved is closed, and its password forgotten."""


class CarService:
    """Runs the dashboard's trial in the node, which has the network and the files that count."""

    def __init__(self, node: NodeService, nursery: trio.Nursery) -> None:
        self._node, self._nursery = node, nursery
        self._trial: Trial | None = None
        self._only = False
        self._scope = trio.CancelScope()

    @rpc
    async def car(self) -> CarView | None:
        """Describe the car's sources, its rules and the open trial; nothing for another machine."""
        machine = self._node.machine
        config = machine.config
        if not config.slots or machine.sources.clock is not machine.clock or not is_car(config):
            return None  # a replay or a scripted car has its own clock, and allows no other source
        saved = saved_sources(config)
        names = [PRODUCTS[one.profile].name for one in saved]
        names += [source_name(one) for one in car_sources(config) if one not in saved]
        return {
            **terms(config, " with ".join(names)),
            "products": [
                {"source": source, "name": one.name, "car_is": one.car_is}
                for source, one in PRODUCTS.items()
            ],
            "sources": names,
            "saved": described(saved[0]) if saved else None,
            "trial": self._trial.view(self._only) if self._trial else None,
        }

    @rpc
    async def car_try(self, answers: Answers, only: bool = False) -> str:
        """Start a trial in place of the open one, and return its id."""
        config = await trio.to_thread.run_sync(reloaded, self._node.machine.config)
        trial = Trial(connection(answers, config), config)
        await self.car_cancel()
        self._trial, self._only = trial, only
        self._scope = trio.move_on_after(TRIAL_S)
        self._nursery.start_soon(self._run, trial, self._scope)
        return trial.id

    async def _run(self, trial: Trial, scope: trio.CancelScope) -> None:
        with scope:
            try:
                await trial.run()
                await trio.sleep_forever()  # the page still has to show why it failed
            except Exception:
                log.exception("unexpected error while trying a car's source")
        if self._trial is trial:
            self._trial = None

    @rpc
    async def car_cancel(self) -> None:
        """Close the open trial."""
        self._trial = None
        self._scope.cancel()

    @rpc
    async def car_save(self, trial: str, turn_off: tuple[str, ...] = ()) -> Saved:
        """Save the source of the trial with this id, turn these rules off, and apply both."""
        if self._trial is None or self._trial.id != trial:
            raise usage_error("That connection is no longer open.", "Connect again.")
        with trio.CancelScope(shield=True):  # also if the caller goes away
            async with self._node.machine.settings.changing:
                rules = dict.fromkeys(turn_off, False)
                saved = await trio.to_thread.run_sync(self._trial.save, rules, self._only)
            await self.car_cancel()
            if not await self.car_reload():
                saved["now"] += " This node cannot restart itself: start it again to apply that."
        return saved

    @rpc
    async def car_reload(self) -> bool:
        """Apply the saved sources and rules, and return whether that is possible.

        Other sources need a restart, which also discards every reading of the former ones.
        """
        machine = self._node.machine
        found = await trio.to_thread.run_sync(reloaded, machine.config)
        if found.sources == machine.config.sources:
            await machine.settings.change({})
            return True
        if restarts := await self._node.restart():
            # A page that asks in the last moment must not be told that there is no source.
            machine.config = replace(machine.config, sources=found.sources, energy=found.energy)
        return restarts
