"""A statistical model of millions of parked cars over one week (``testnet/fleet.md``).

It does not use the event simulator or the protocol. ``assumptions`` loads the inputs, ``cars``
samples cars and trips, and ``week`` applies the energy policy in 15-minute steps. ``whole`` sums
the fleet, ``uncertainty`` varies the assumptions, ``work`` estimates unit and job times, ``claim``
compares the result with 100 GW, and ``report`` formats it.
"""
