"""Grade the sandbox from its self-test results, and explain the grade.

- *none*: an escape succeeded, or a child could not be locked down.
- *C*: only the system call filter protects the files.
- *B*: a second layer protects them as well.
- *A*: the children also run in their own namespaces, including that of the network.

MDWE and newer Landlock versions do not affect the grade: the filter forbids the same things.
"""

import os
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from p2pfleet.core.model.capability import Capability, Grade
from p2pfleet.ports.sandbox import Backend, SandboxProperty, SandboxReport
from p2pfleet.sandbox.inside.syscalls import MACHINES

# Every property that the attempts can disprove, and what it says when it holds.
_PROPERTIES = {
    "files": "cannot open or see files",
    "network": "cannot reach the network",
    "processes": "cannot start, signal or inspect processes",
    "descriptors": "can use no descriptor except its channel",
    "memory": "cannot get executable, shared or unlimited memory",
    "kernel": "cannot use uncommon kernel interfaces",
    "privileges": "cannot gain privileges",
}
_REPORT_IT = (
    "Please report this privately, with the output of `p2pfleet doctor --json`, to where you got "
    "p2pfleet: see 'p2pfleet manual SECURITY', or the contact on the project's page."
)
_CONTAINER_MARKS = ("/.dockerenv", "/run/.containerenv")
Text = Annotated[str, Meta(max_length=400)]


class Tried(msgspec.Struct, frozen=True, array_like=True):
    """One attempt to escape: which property it would have disproved, and what became of it."""

    name: Text
    prevents: Text
    blocked: bool
    how: Text


class Looked(msgspec.Struct, frozen=True, array_like=True):
    """One thing that the server looked at from within its namespaces."""

    name: Text
    held: bool
    detail: Text


class ProbeReport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Everything that the self-test showed, unjudged.

    ``denied``: the step into the namespaces that this machine denied and its reason, or nothing;
    ``landlock``: the version of its interface, 0 if there is none; ``network_denied``: the server
    has all its namespaces except that of the network.
    """

    machine: Text
    seccomp: bool
    landlock: Annotated[int, Meta(ge=0, le=1000)]
    mdwe: bool
    denied: Annotated[tuple[Text, ...], Meta(max_length=2)]
    isolation: Annotated[tuple[Looked, ...], Meta(max_length=32)]
    escapes: Annotated[tuple[Tried, ...], Meta(max_length=256)]
    second_lock: Annotated[tuple[Tried, ...], Meta(max_length=32)]
    numeric_class: Annotated[bytes, Meta(max_length=32)]
    onnxruntime: Annotated[str, Meta(max_length=32)]
    network_denied: bool = False

    @property
    def namespaces(self) -> bool:
        """Whether the server lives in namespaces of its own."""
        return not self.denied


class Denial(msgspec.Struct, frozen=True):
    """What this machine says about user namespaces, for the advice to its owner."""

    wanted: bool = True
    apparmor: bool = False
    sysctl: str = ""
    container: bool = False

    @classmethod
    def on_this_machine(cls, wanted: bool) -> Denial:
        """Look at the settings that are known to forbid namespaces."""
        sysctl = ""
        if _setting("user/max_user_namespaces") == "0":
            sysctl = "user.max_user_namespaces=10000"
        elif _setting("kernel/unprivileged_userns_clone") == "0":
            sysctl = "kernel.unprivileged_userns_clone=1"
        return cls(
            wanted=wanted,
            apparmor=_setting("kernel/apparmor_restrict_unprivileged_userns") == "1",
            sysctl=sysctl,
            container=any(os.path.exists(mark) for mark in _CONTAINER_MARKS),
        )


def grade(backend: Backend, findings: ProbeReport, denial: Denial) -> SandboxReport:
    """The report on a sandbox that showed these ``findings``."""
    properties = _properties(findings)
    given, reason, advice = _verdict(findings, denial)
    return SandboxReport(
        capability=Capability(given, findings.numeric_class, findings.onnxruntime),
        properties=tuple(properties),
        reason=reason,
        advice=advice,
        backend=backend,
    )


def _properties(findings: ProbeReport) -> list[SandboxProperty]:
    landlock = f"version {findings.landlock}" if findings.landlock else "not in this kernel"
    mdwe = "memory cannot become executable" if findings.mdwe else "not in this kernel"
    numbers = "the probe suite ran" if findings.numeric_class else "the probe suite did not run"
    isolated = _isolated(findings) and not findings.network_denied
    return [
        *(_shown_by(findings.escapes, name, detail) for name, detail in _PROPERTIES.items()),
        _shown_by(findings.second_lock, "second lock", "files stay protected without the filter"),
        SandboxProperty("namespaces", isolated, _told_of_namespaces(findings)),
        SandboxProperty("landlock", findings.landlock > 0, landlock),
        SandboxProperty("mdwe", findings.mdwe, mdwe),
        SandboxProperty("numeric class", bool(findings.numeric_class), numbers),
    ]


def _shown_by(attempts: tuple[Tried, ...], name: str, detail: str) -> SandboxProperty:
    tried = [attempt for attempt in attempts if attempt.prevents == name]
    open_ways = [attempt for attempt in tried if not attempt.blocked]
    if not tried:
        return SandboxProperty(name, False, "not tried")
    if open_ways:
        return SandboxProperty(name, False, _sentence(open_ways))
    return SandboxProperty(name, True, f"{detail} ({len(tried)} attempts blocked)")


def _sentence(open_ways: list[Tried]) -> str:
    return "; ".join(f"{attempt.name}: {attempt.how}" for attempt in open_ways[:3])


def _isolated(findings: ProbeReport) -> bool:
    looked = findings.isolation
    return findings.namespaces and bool(looked) and all(finding.held for finding in looked)


def _told_of_namespaces(findings: ProbeReport) -> str:
    if findings.denied:
        step, reason = (*findings.denied, "", "")[:2]
        return f"{step}: {reason}" if step else reason
    broken = [finding for finding in findings.isolation if not finding.held]
    if findings.network_denied and not broken:
        return "all except a network namespace"
    return "; ".join(
        f"{finding.name}: {finding.detail}" for finding in broken or findings.isolation
    )


def _verdict(findings: ProbeReport, denial: Denial) -> tuple[Grade, str, str]:
    if not findings.seccomp:
        if findings.machine not in MACHINES:
            return (
                "none",
                f"there is no system call filter for this architecture ({findings.machine}).",
                f"To volunteer, use a 64-bit system on one of: {', '.join(MACHINES)}.",
            )
        return (
            "none",
            "this system does not allow system call filters (seccomp).",
            "Use a kernel with CONFIG_SECCOMP_FILTER; in a container, allow seccomp and prctl.",
        )
    held = {p.name for p in _properties(findings) if p.held}
    missing = [name for name in _PROPERTIES if name not in held]
    if missing:
        open_ways = [attempt for attempt in findings.escapes if not attempt.blocked]
        found = (
            f"the self-test found a way out of the sandbox: {_sentence(open_ways)}."
            if open_ways
            else f"the self-test did not cover: {', '.join(missing)}."
        )
        return "none", found, _REPORT_IT
    if findings.namespaces and not _isolated(findings):
        return (
            "none",
            f"the namespaces do not isolate: {_told_of_namespaces(findings) or 'not checked'}.",
            _REPORT_IT,
        )
    if "namespaces" in held and "second lock" in held:
        return "A", "", ""
    reason, advice = _why_no_namespaces(findings, denial)
    if "second lock" in held:
        return "B", reason, advice
    return (
        "C",
        "only one layer protects this machine's files from a model: the kernel has no Landlock, "
        f"and {reason}",
        f"Boot a kernel with Landlock (5.13 or newer, with lsm=landlock), or: {advice}",
    )


def _why_no_namespaces(findings: ProbeReport, denial: Denial) -> tuple[str, str]:
    told = _told_of_namespaces(findings)
    if not denial.wanted:
        return (
            "namespaces are switched off in the configuration.",
            "Switch them on again to raise the grade to A.",
        )
    if findings.network_denied:
        return (
            "this system denies network namespaces, so the sandbox has only the other kinds.",
            "Allow them to raise the grade to A; see `sysctl user.max_net_namespaces`.",
        )
    if denial.sysctl:
        return (
            f"this system forbids user namespaces ({told}).",
            f"Allow them with `sudo sysctl {denial.sysctl}`, then restart the node.",
        )
    if denial.apparmor:
        return (
            f"AppArmor restricts user namespaces of ordinary programs here ({told}).",
            "Allow them with `sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0`, or give "
            "this Python an AppArmor profile with `userns,`; then restart the node.",
        )
    if denial.container:
        return (
            f"the container denies namespaces ({told}).",
            "Run it with a seccomp profile that allows unshare, mount and pivot_root.",
        )
    return (
        f"this system denies new namespaces ({told}).",
        "Allow unprivileged user namespaces. They fail in a chroot, and in a service with "
        "RestrictNamespaces= or without @mount in its SystemCallFilter=.",
    )


def _setting(name: str) -> str:
    try:
        return Path("/proc/sys", name).read_text().strip()
    except OSError:
        return ""
