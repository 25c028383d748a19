"""The reply that describes one unit's certificate: its signers, and its audit."""

from typing import Literal, TypedDict

from p2pfleet.ports.control import ControlMethod

Role = Literal["for", "against", "not counted", "audit"]
Signature = Literal["valid", "invalid", "missing"]
AuditKind = Literal[
    "matched", "contradicted", "computed", "sampled", "lot passed", "not yet", "copied", "unknown",
    "none",
]  # fmt: skip


class SignerView(TypedDict):
    """One signed answer to a unit: a volunteer's vote, or the publisher's ``audit``.

    A vote that is ``not counted`` is not in the certificate. ``answer`` is the digest of the
    output; an ``endorsed`` one is another peer's, within the tolerance of the signer's own.
    ``signature`` covers the vote and its commitment. If the frame of the vote is missing, so are
    ``peer`` and ``answer``. ``checks`` weigh the vote in a job that has a trust snapshot.
    ``event`` is the update that this unit made to the signer's reputation.
    """

    peer: str | None
    role: Role
    answer: str | None
    endorsed: bool
    signature: Signature
    checks: int | None
    event: str | None
    meaning: str


class Proof(TypedDict):
    """What one protocol unit rests on. ``valid`` is ``None`` if it has no certificate.

    ``problem`` says why a certificate is invalid, and ``reason`` why the unit failed.
    """

    state: str
    reason: str
    rule: Literal["quorum", "weight"]
    rule_text: str
    digest: str | None
    valid: bool | None
    problem: str
    signers: list[SignerView]
    audit: AuditKind
    audit_text: str


class CertificateView(Proof):
    """The certificate of ``unit``, one of the ``units`` items of a job.

    It covers the ``batch`` items that volunteers voted on together. They were published in the
    job ``published_in``, which is a part or a retry unless it is ``job``.
    """

    job: str
    name: str
    unit: int
    units: int
    batch: int
    published_in: str


CERTIFICATE = ControlMethod[CertificateView]("certificate")
