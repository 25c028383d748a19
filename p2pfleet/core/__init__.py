"""The pure core: no I/O, clock or randomness of its own, and no trio or libp2p.

A state machine takes ``(event, now)``, updates itself and returns effects. The runtime performs
them and reports the outcomes as events. The same code therefore runs on real nodes, in replays of
recordings and in the simulator.
"""
