"""Ask the connected volunteers and gateways for offers, for an estimate or a waiting job."""

import trio

from p2pfleet.core.events import OffersWanted
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.survey import offers_needed
from p2pfleet.core.state.node.tab_offer import possible_gateways
from p2pfleet.ports.clock import Clock
from p2pfleet.runtime.driver import Driver

ASK_EVERY_S = 2.0
ANSWER_S = 5.0


async def refresh_offers(driver: Driver, clock: Clock) -> None:
    """Ask for offers, and return when every peer has answered or after ``ANSWER_S``."""
    members, asked_at = driver.node.membership, clock.monotonic_ms()
    asked = members.candidates()
    gateways = possible_gateways(driver.node)
    await driver.carry_out(OffersWanted())
    with trio.move_on_after(ANSWER_S):
        for peers, answers in ((asked, members.offers), (gateways, members.tab_offers)):
            for peer in peers:
                while members.here(peer) and answers.get(peer, (-1,))[0] < asked_at:
                    await driver.changed()


async def watch_offers(driver: Driver, clock: Clock) -> None:
    """Keep the offers fresh while an own job needs them; runs until cancelled."""
    node = driver.node
    while True:
        now = Millis(clock.monotonic_ms())
        if offers_needed(node, now):
            await driver.submit(OffersWanted())
        await trio.sleep(ASK_EVERY_S)
