"""Energy measurement from CPU counters, the battery or an estimate."""

from p2pfleet.adapters.meter.machine import MachineMeter, open_meter

__all__ = ["MachineMeter", "open_meter"]
