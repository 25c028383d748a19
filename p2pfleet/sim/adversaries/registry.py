"""The adversaries, by the names that scenarios use."""

from __future__ import annotations

from p2pfleet.sim.adversaries.ambusher import Ambusher
from p2pfleet.sim.adversaries.boaster import Boaster
from p2pfleet.sim.adversaries.colluder import Colluder
from p2pfleet.sim.adversaries.copier import Copier
from p2pfleet.sim.adversaries.crook import Crook
from p2pfleet.sim.adversaries.equivocator import Equivocator
from p2pfleet.sim.adversaries.false_keeper import FalseKeeper
from p2pfleet.sim.adversaries.forger import Failer, Forger, Intruder, Squatter, Staller
from p2pfleet.sim.adversaries.free_rider import FreeRider
from p2pfleet.sim.adversaries.fuzzer import Fuzzer
from p2pfleet.sim.adversaries.generation import EarlyStopper, Quantiser, RubberStamp, TokenChanger
from p2pfleet.sim.adversaries.hoarder import Hoarder
from p2pfleet.sim.adversaries.job_flooder import JobFlooder
from p2pfleet.sim.adversaries.leaver import Leaver
from p2pfleet.sim.adversaries.liar import Liar
from p2pfleet.sim.adversaries.on_off import OnOff
from p2pfleet.sim.adversaries.secretive import Secretive
from p2pfleet.sim.adversaries.spammer import Spammer
from p2pfleet.sim.adversaries.sybil import Sybil
from p2pfleet.sim.adversaries.withholder import Withholder
from p2pfleet.sim.machine import Behaviour

ADVERSARIES: dict[str, type[Behaviour]] = {
    "": Behaviour,
    "liar": Liar,
    "colluder": Colluder,
    "copier": Copier,
    "on-off": OnOff,
    "sybil": Sybil,
    "equivocator": Equivocator,
    "free-rider": FreeRider,
    "hoarder": Hoarder,
    "withholder": Withholder,
    "secretive": Secretive,
    "spammer": Spammer,
    "leaver": Leaver,
    "crook": Crook,
    "ambusher": Ambusher,
    "forger": Forger,
    "intruder": Intruder,
    "failer": Failer,
    "staller": Staller,
    "squatter": Squatter,
    "boaster": Boaster,
    "false-keeper": FalseKeeper,
    "job-flooder": JobFlooder,
    "token-changer": TokenChanger,
    "early-stopper": EarlyStopper,
    "quantiser": Quantiser,
    "rubber-stamp": RubberStamp,
    "fuzzer": Fuzzer,
}
