"""Estimate a job's cost and duration before publishing, and state the assumptions of each figure.

It assumes that all units resemble the first, which has run here, that volunteers are as fast as
this machine, and that those connected now stay.
"""

from p2pfleet.publishing.node.submit.estimate.forecast import NetworkCapacity, estimate, with_offers

__all__ = ["NetworkCapacity", "estimate", "with_offers"]
