"""The adversaries, by the names that scenarios use."""

from p2pfleet.sim.adversaries import forgers, senders, workers
from p2pfleet.sim.machine import Behaviour

ADVERSARIES: dict[str, type[Behaviour]] = {
    "": Behaviour,
    "liar": workers.Liar,
    "colluder": workers.Colluder,
    "copier": workers.Copier,
    "on-off": workers.OnOff,
    "sybil": workers.Sybil,
    "equivocator": senders.Equivocator,
    "free-rider": workers.FreeRider,
    "hoarder": workers.Hoarder,
    "withholder": senders.Withholder,
    "secretive": senders.Secretive,
    "spammer": senders.Spammer,
    "leaver": workers.Leaver,
    "crook": senders.Crook,
    "ambusher": workers.Ambusher,
    "forger": forgers.Forger,
    "intruder": forgers.Intruder,
    "failer": forgers.Failer,
    "staller": forgers.Staller,
    "squatter": forgers.Squatter,
    "boaster": workers.Boaster,
    "false-keeper": senders.FalseKeeper,
    "job-flooder": senders.JobFlooder,
    "token-changer": workers.TokenChanger,
    "early-stopper": workers.EarlyStopper,
    "quantiser": workers.Quantiser,
    "rubber-stamp": workers.RubberStamp,
    "fuzzer": forgers.Fuzzer,
}
