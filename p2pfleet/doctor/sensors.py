"""Checks of telemetry: the configured sources, and the age of the readings the policy needs."""

from p2pfleet.core.model.amounts import duration
from p2pfleet.core.rules.energy.missing_sensors import lacking
from p2pfleet.doctor.finding import CheckContext, Finding, Level
from p2pfleet.ports.replies.node import Status

JUST_S = 20.0


def sensors(context: CheckContext) -> list[Finding]:
    """One finding for the configuration, and one for each source and preference with trouble."""
    from p2pfleet.node.telemetry_setup import heat_warning, source_name, unheard, unreadable

    config = context.config
    if config is None:
        return [Finding("sensors", "unknown", "nothing is configured yet")]
    level: Level = "problem" if context.volunteers else "warning"
    lacks = [Finding("sensors", level, *sentence.split(". ", 1)) for sentence in unheard(config)]
    if lacks:
        return lacks
    names = ", ".join(map(source_name, config.sources)) or "local sensors"
    found = _silent(context)
    if context.status is None:
        found += [Finding("sensors", "warning", *pair) for pair in unreadable(config)]
    # Otherwise the limit pauses the node, which is among the findings.
    heat = heat_warning(config) if config.energy.run_without_cpu_sensor else []
    return found or [Finding("sensors", "ok", ". ".join([f"{names}; {_ages(context)}", *heat]))]


def _silent(context: CheckContext) -> list[Finding]:
    """What of the running node's sources is in trouble, and what was said too long ago."""
    config, status = context.config, context.status
    if status is None or config is None:
        return []
    if status["uptime_s"] < JUST_S:
        return [Finding("sensors", "unknown", "the node has just started")]
    found = []
    heard = _heard(status)
    for preference, names in lacking(config.energy):
        ages = [heard[name] for name in names if name in heard]
        if ages and min(ages) <= config.energy.stale_after_s:
            continue
        what = f"was last reported {duration(min(ages))} ago" if ages else "was never reported"
        seen = f"{' or '.join(names)} {what}; the node pauses without it"
        advice = (
            f"Check that its source is running, or set energy.{preference} = false in node.toml."
        )
        found.append(Finding("sensors", "warning", seen, advice))
    # A source may lack what nobody asked for.
    return found + [
        Finding("sensors", "warning", f"{source.name}: {source.trouble}", source.advice)
        for source in status["energy"]["sources"]
        if source.trouble and (found or not source.connected)
    ]


def _heard(status: Status) -> dict[str, float]:
    """Return the age of each value. One from the tariff is always current."""
    tariff = {name: 0.0 for name, one in status["readings"].items() if one["age_s"] is None}
    return {**status["heard_s"], **tariff}


def _ages(context: CheckContext) -> str:
    """How old what the policy needs is."""
    assert context.config is not None
    needed = sorted({name for _, names in lacking(context.config.energy) for name in names})
    if not needed:
        return "the policy needs no sensors"
    if context.status is None:
        return f"the policy needs {', '.join(needed)}; start the node to check their age"
    heard = _heard(context.status)
    return ", ".join(f"{name} {duration(heard[name])} ago" for name in needed if name in heard)
