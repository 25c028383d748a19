"""Network emulation: hosts in network namespaces, with impaired links and NAT.

Needs root, network namespaces, TUN devices and, for NAT, nftables, but no external program or
library. testnet/scenarios.md explains the design.
"""

from p2pfleet.testnet.netns.internet import Host, Internet, Router, obstacle, sweep
from p2pfleet.testnet.netns.link_conditions import CLEAR, LinkConditions

__all__ = ["CLEAR", "Host", "Internet", "LinkConditions", "Router", "obstacle", "sweep"]
