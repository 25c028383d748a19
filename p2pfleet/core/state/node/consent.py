"""Decide which jobs to run, from the sandbox, the owner's limits and the network's requirement."""

import msgspec

from p2pfleet.core.effects import Send
from p2pfleet.core.errors import Accept, Verdict
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.memory import as_held
from p2pfleet.core.model.needs import DEFAULT_ACCEPTS
from p2pfleet.core.rules.admission import beyond
from p2pfleet.core.rules.consent import judge_requirement, refused, unwanted
from p2pfleet.core.rules.hosts import hosts_in
from p2pfleet.core.rules.required import Required, required_in
from p2pfleet.core.state.peers.succession import (
    judge_description,
    not_the_owners,
    owner_after,
    retired,
)
from p2pfleet.core.wire.messages import Deliver, Manifest
from p2pfleet.core.wire.verified import KeyChain, VerifiedDescription, VerifiedRequirement

NO_LIMITS = Limits(memory_bytes=2**40, cpu_ms=24 * 3600 * 1000, output_bytes=2**32)


class Consent(msgspec.Struct):
    """What this node agrees to run.

    Attributes:
        most: The owner's limits for one unit. A job that asks for more is left to others, because a
            unit that failed at these limits would look like the job's fault.
        total_memory_mb: The owner's limit for all units together, which the runtime enforces.
        trusted: The publishers that the owner trusts.
        owner: The owner in the network's parameters, if it has one.
        choice: The owner's work filter.
        accepts: The job needs that this node meets.
        trusted_accepts: Those for ``trusted`` publishers, if their jobs run in another back end.
        description: The project, whose publishers alone are served unless the owner names others.
        changes: The project's key changes. They may be known before its description.
        native: Further publishers whose models are trusted. The work filter applies to them.
        release: This node's release of p2pfleet.
        trusted_engine: The ONNX Runtime of trusted models, if it is not that of ``capability``.
        tab_engine: The oldest ONNX Runtime that loads a model on its way into a tab.
    """

    capability: Capability
    most: Limits = NO_LIMITS
    trusted: tuple[PeerId, ...] = ()
    owner: PeerId | None = None
    requirement: VerifiedRequirement | None = None
    choice: Choice = Choice()
    accepts: tuple[str, ...] = DEFAULT_ACCEPTS
    total_memory_mb: int = 0
    description: VerifiedDescription | None = None
    trusted_accepts: tuple[str, ...] | None = None
    changes: KeyChain = ()
    native: tuple[PeerId, ...] = ()
    release: str = ""
    trusted_engine: str | None = None
    tab_engine: str = ""

    @property
    def signer(self) -> PeerId | None:
        """The key that has the powers of the network's owner now."""
        return None if self.owner is None else owner_after(self.owner, self.changes)

    @property
    def retired(self) -> tuple[PeerId, ...]:
        """The project's earlier keys. Somebody else may hold them."""
        return retired(self.owner, self.changes) if self.owner and self.changes else ()

    def take(self, requirement: VerifiedRequirement, network: NetworkId) -> Verdict:
        """Judge a requirement of the network's owner, and adopt it if it is accepted."""
        if self.changes and requirement.requirement.owner != self.signer:
            return not_the_owners(self.changes, "requirement")
        known = self.requirement
        verdict = judge_requirement(
            requirement.requirement,
            network,
            self.signer,
            None if known is None else known.requirement.sequence,
        )
        if isinstance(verdict, Accept):
            self.requirement = requirement
        return verdict

    def describe(
        self, offered: VerifiedDescription, network: NetworkId, promised: str = ""
    ) -> Verdict:
        """Judge a description and its key changes, and adopt them if they are accepted.

        ``promised`` is the hash of the recovery key in the network's name, or empty.
        """
        before = self.signer
        verdict, self.description = judge_description(
            offered, self.description, self.changes, network, self.owner, promised
        )
        if isinstance(verdict, Accept) and self.description is not None:
            self.changes = self.description.changes
        if self.signer != before:
            self.requirement = None
        return verdict

    def lists(self, publisher: PeerId) -> bool:
        """Whether the project lists a publisher. A network without a description lists all."""
        if self.description is None:
            return publisher not in self.retired
        return publisher in self.description.description.publishers

    @property
    def hosts(self) -> tuple[PeerId, ...]:
        """The project's hosts (``protocol/hosts.md``)."""
        entries = () if self.description is None else self.description.description.addresses
        return tuple(host.peer for host in hosts_in(entries))

    @property
    def name_readers(self) -> frozenset[PeerId]:
        """The project's owner, publishers and hosts. They are told a volunteer's name."""
        if self.description is None:
            return frozenset()
        project = self.description.description
        return frozenset((project.owner, *project.publishers, *self.hosts))

    def tell(self, peers: tuple[PeerId, ...]) -> list[Send]:
        """Send ``peers`` the requirement of the network's owner, if one is known."""
        if self.requirement is None or not peers:
            return []
        return [Send(peers, Deliver(self.requirement.sealed))]

    @property
    def weights(self) -> dict[PeerId, int]:
        """The shares that the owner gave to publishers; all others have 1."""
        return self.choice.weights

    @property
    def required(self) -> Required:
        """The versions that the description and the network's requirement ask for together."""
        entries = () if self.description is None else self.description.description.addresses
        signed = "" if self.requirement is None else self.requirement.requirement.onnxruntime
        return required_in(entries).with_runtime(signed)

    def strangers(self) -> str:
        """Return why the sandbox rules out untrusted publishers' jobs; empty if it does not."""
        return refused(self.capability, trusted=False)

    def stopped(self, wholly: bool = False) -> str:
        """Return why the requirement stops the work of some publisher, or ``wholly`` of all."""
        if not self.required:
            return ""
        if self.description is None:
            trusts = {False, bool(self.trusted or self.native)}
        else:
            trusts = set(map(self.needs_no_sandbox, self.description.description.publishers))
        reasons = [self._outdated(one) for one in trusts if not refused(self.capability, one)]
        return min(reasons, default="") if wholly else max(reasons, default="")

    def unsafe(self, publisher: PeerId) -> str:
        """Return why the sandbox or the requirement rules out a publisher's models, if one does."""
        trusted = self.needs_no_sandbox(publisher)
        return refused(self.capability, trusted) or self._outdated(trusted)

    def to(self, manifest: Manifest) -> str:
        """Return why a job does not run here; empty if it may."""
        publisher = manifest.publisher
        trusted = publisher in self.trusted
        return (
            unwanted(self.choice, publisher, manifest.labels.known_subject, trusted)
            or self._unlisted(publisher)
            or self.unsafe(publisher)
            or self._too_large(as_held(manifest.limits, self.accepts_from(publisher)))
        )

    def _too_large(self, asked: Limits) -> str:
        why = beyond(asked, self.most)
        if asked.memory_bytes <= self.most.memory_bytes:
            return why
        needed_mb = asked.memory_mb
        total = " (and total_memory_mb, if it is less)" if needed_mb > self.total_memory_mb else ""
        return f"{why}; to allow it, set memory_mb{total} to {needed_mb} in node.toml"

    def serves(self, publisher: PeerId) -> bool:
        """Return whether a publisher's jobs may run here, leaving their subjects aside."""
        if publisher in self.choice.deny or not (self.choice.strangers or self.names(publisher)):
            return False
        return not (self._unlisted(publisher) or self.unsafe(publisher))

    def needs_no_sandbox(self, publisher: PeerId) -> bool:
        """Whether the owner trusts a publisher's models."""
        return publisher in self.trusted or publisher in self.native

    def accepts_from(self, publisher: PeerId) -> tuple[str, ...]:
        """Return the needs that this node meets in a publisher's jobs."""
        native = self.needs_no_sandbox(publisher) and self.trusted_accepts is not None
        return (self.trusted_accepts or ()) if native else self.accepts

    def tabs_outdated(self) -> str:
        """Return why the requirement keeps all jobs from this node's tabs, if it does."""
        return self._unmet("tabs have", self.tab_engine)

    def names(self, publisher: PeerId) -> bool:
        """Whether the owner allowed a publisher by name, which gives it more than executions.

        That ends for a key that the project has replaced.
        """
        named = publisher in self.trusted or publisher in self.choice.allow
        return named and publisher not in self.choice.deny and publisher not in self.retired

    def _unlisted(self, publisher: PeerId) -> str:
        if self.lists(publisher) or self.names(publisher):
            return ""
        return "its publisher is not one of the project's publishers"

    def _outdated(self, trusted: bool) -> str:
        if self.trusted_engine is None:
            return self._unmet("this node has", self.capability.onnxruntime)
        if trusted:
            return self._unmet("this node has", self.trusted_engine)
        return self._unmet("this node and its browser have", self.capability.onnxruntime)

    def _unmet(self, who: str, engine: str) -> str:
        required = self.required
        if not (unmet := required and required.unmet(self.release, engine)):
            return ""
        pairs = (unmet.release, self.release), (unmet.onnxruntime, engine)
        have = " and ".join(version or "an unknown one" for asked, version in pairs if asked)
        asker = "network" if self.description is None else "project"
        return f"the {asker} requires {unmet.text}, and {who} {have}"
