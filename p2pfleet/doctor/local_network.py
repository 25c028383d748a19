"""The check of macOS's Local Network permission.

A command in Terminal has it by itself, so the check can only compare itself with the running node.
"""

from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.system.local_network import ADVICE, SETTING, is_restricted


def permission(context: CheckContext, bootstrap: Finding) -> list[Finding]:
    """Say whether the permission may be why there is no connection, given the bootstrap check."""
    from p2pfleet.adapters.network.addresses import at_home, on_loopback

    if not is_restricted():
        return []
    name, config, status = "local network", context.config, context.status
    entries = () if config is None else config.bootstrap
    # Without a bootstrap address, a node finds the others on its LAN or not at all.
    on_lan = not entries or any(at_home(one) and not on_loopback(one) for one in entries)
    if on_lan and status is not None and not status["peers"]:
        reached = "this command reaches a bootstrap address, but "
        seen = reached if entries and bootstrap.level == "ok" else ""
        return [Finding(name, "warning", f"{seen}the running node has no peers", ADVICE)]
    if on_lan and entries and status is None and bootstrap.level != "ok":
        return [
            Finding(name, "warning", "the bootstrap addresses on the LAN do not answer", ADVICE)
        ]
    seen = "cannot be tested; the service needs this permission for peers and sensors on the LAN"
    return [Finding(name, "unknown", seen, f"Check it in {SETTING}.")]
