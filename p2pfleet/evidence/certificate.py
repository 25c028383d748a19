"""Describe one unit's certificate from its publisher's store, and verify it as ``verify`` does.

A node trusts what it has stored, because it verified that on arrival. Here every signature is
checked again. The functions read all frames or units of a job: call them in a thread.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, PeerId, cid_from_sha256, peer_text
from p2pfleet.core.model.job import FixedQuorum
from p2pfleet.core.rules.certificate import check_certificate, passed
from p2pfleet.core.rules.reputation import CAUGHT, DIFFERED, EXECUTED
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import (
    Audit,
    Certificate,
    Endorse,
    Manifest,
    Reveal,
    Sealed,
    VoteRef,
    frame_hash,
)
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.verified import Verified, VerifiedFrame, VerifiedSnapshot
from p2pfleet.evidence.failures import VOID
from p2pfleet.evidence.row_text import counted
from p2pfleet.evidence.summary import opened
from p2pfleet.evidence.verdicts import Verdicts, recorded
from p2pfleet.evidence.verify import rule_in_words
from p2pfleet.ports.bulk import Packs
from p2pfleet.ports.replies.certificates import AuditKind, Proof, Role, Signature, SignerView
from p2pfleet.ports.store import Store, StoredJob
from p2pfleet.publishing.records.earlier_votes import EarlierVotes
from p2pfleet.publishing.records.job_note import is_copy
from p2pfleet.runtime.crypto.signing import open_sealed, stored_manifest
from p2pfleet.runtime.views.peers import MEANINGS

_CERTIFIED = ("certified", "settled")


class _Answer(NamedTuple):
    """A signed answer. ``frames`` are its own and that of its commitment or its own result."""

    peer: PeerId
    digest: Digest
    frames: tuple[FrameHash, ...]
    kind: type[Reveal | Endorse | Audit]


def ranked_units(store: Store, job: JobId, manifest: Manifest) -> Iterator[tuple[int, int]]:
    """Yield (rank, unit), lowest for a catch, then for other dissent; settled units first."""
    moves = store.moves(job)
    caught = {move.unit for move in moves if move.kind in CAUGHT}
    differed = {move.unit for move in moves if move.kind == DIFFERED}
    # Within a tolerance, right answers have other digests too.
    is_exact = Verdicts.of(manifest, ()).otherwise == "overruled"
    for unit, state, detail in store.units(job):
        certificate = _certificate(state, detail)
        if certificate is not None:
            opposed = certificate.against and (is_exact or unit in differed)
            yield (0 if unit in caught else 2 if opposed else 4) + (state != "settled"), unit


def proof_at(
    store: Store,
    packs: Packs,
    stored: StoredJob,
    unit: int,
    is_void: bool = False,
    earlier: EarlierVotes | None = None,
    has_unchecked: bool = False,
) -> Proof:
    """Describe a protocol unit of an own job.

    Args:
        is_void: All its voters were caught, so the results have no certificate for it.
        earlier: The votes behind a copy of an earlier key's job.
        has_unchecked: Some of the job's settled results were outside the sample. The store does not
            say which.
    """
    job, manifest = stored.job, stored_manifest(stored.manifest)
    _, state, detail = next(iter(store.units_among(job, [unit])), (unit, "open", b""))
    if is_void:
        state, detail = "failed", VOID.encode()
    certificate = _certificate(state, detail)
    # Frames after the ledger: a certificate is never saved before the frames that it rests on.
    sealed = {frame_hash(one): one for one in store.job_frames(job)}
    answers = dict(_answers(sealed, unit))
    needed = {name for answer in answers.values() for name in answer.frames}
    checked = _verified(sealed[name] for name in needed & sealed.keys())
    frames = {one.hash: one for one in checked if isinstance(one, VerifiedFrame)}
    named = None if certificate is None else certificate.snapshot
    checked = _verified(one for one in store.snapshots(job) if one.hash == named)
    snapshots = {one.hash: one for one in checked if isinstance(one, VerifiedSnapshot)}
    snapshot = next((one.snapshot for one in snapshots.values()), None)
    moves = [move for move in store.moves(job) if move.unit == unit]
    events = {move.peer: move.kind for move in moves}

    def signer(role: Role, answer: _Answer | None) -> SignerView:
        event = answer and events.get(answer.peer)
        is_weighed = snapshot is not None and role != "audit"
        return {
            "peer": answer and peer_text(answer.peer),
            "role": role,
            "answer": answer and answer.digest.hex(),
            "endorsed": answer is not None and answer.kind is Endorse,
            "signature": _signature(answer, sealed, frames),
            "checks": passed(snapshot, answer.peer) if answer and is_weighed else None,
            "event": event,
            "meaning": MEANINGS.get(event or "", ""),
        }

    signers = [signer(role, answer) for role, answer in _roles(certificate, answers)]
    problem, audit = None, _Audit("none", "none: the unit has no certified answer")
    if certificate is not None:
        output = _output(packs, certificate.digest)
        problem = check_certificate(manifest, job, certificate, frames, snapshots, output)
        if certificate.audit is None:
            audit = _sampling(stored, manifest, state, signers, has_unchecked)
        elif is_copy(manifest) or (earlier and unit in earlier.units):
            audit = _copying(len(earlier.units.get(unit, ())) if earlier else 0)
        else:
            votes = [one for one in answers.values() if one.kind is Reveal]
            audit = _execution(certificate, votes, Verdicts.of(manifest, recorded(moves)))
    return {
        "state": state,
        "reason": detail.decode(errors="replace") if state == "failed" else "",
        "rule": "quorum" if isinstance(manifest.stop, FixedQuorum) else "weight",
        "rule_text": rule_in_words(manifest, plain=True),
        "digest": None if certificate is None else certificate.digest.hex(),
        "valid": None if certificate is None else problem is None,
        "problem": _cause(problem, sealed.keys() & needed - frames.keys()),
        "signers": signers,
        "audit": audit.kind,
        "audit_text": audit.text,
    }


def _certificate(state: str, detail: bytes) -> Certificate | None:
    return decode(detail, Certificate, MAX_FRAME_BYTES) if state in _CERTIFIED and detail else None


def _answers(frames: Mapping[FrameHash, Sealed], unit: int) -> Iterator[tuple[VoteRef, _Answer]]:
    """Yield every answer to a unit that the frames hold, whatever their signatures."""
    for name, sealed in frames.items():
        try:
            entries = opened(sealed).entries
        except Malformed:  # damaged on the disk; a certificate that needs it finds it missing
            continue
        for index, entry in enumerate(entries):
            if isinstance(entry, Reveal):
                for at, item in enumerate(entry.items):
                    if item.unit == unit:
                        answer = _Answer(sealed.signer, item.digest, (name, entry.commit), Reveal)
                        yield VoteRef(name, index, at), answer
            elif isinstance(entry, Endorse | Audit) and entry.unit == unit:
                behind = (name, entry.own.frame) if isinstance(entry, Endorse) else (name,)
                yield (
                    VoteRef(name, index),
                    _Answer(sealed.signer, entry.digest, behind, type(entry)),
                )


def _roles(
    certificate: Certificate | None, answers: Mapping[VoteRef, _Answer]
) -> list[tuple[Role, _Answer | None]]:
    """List the certificate's entries, and before its audit the first vote of each other peer.

    A caught liar is among those others if its exclusion reopened the unit.
    """
    votes: list[tuple[Role, _Answer | None]] = []
    audit: list[tuple[Role, _Answer | None]] = []
    if certificate is not None:
        votes += [("for", answers.get(ref)) for ref in certificate.votes]
        votes += [("against", answers.get(ref)) for ref in certificate.against]
        audit = [("audit", answers.get(certificate.audit))] if certificate.audit else []
    listed = {answer.peer for _, answer in votes if answer}
    for answer in answers.values():
        if answer.kind is Reveal and answer.peer not in listed:
            listed.add(answer.peer)
            votes.append(("not counted", answer))
    return votes + audit


def _verified(bodies: Iterable[Sealed]) -> Iterator[Verified]:
    for sealed in bodies:
        with suppress(Malformed):
            yield open_sealed(sealed)


def _signature(
    answer: _Answer | None,
    stored: Mapping[FrameHash, Sealed],
    verified: Mapping[FrameHash, VerifiedFrame],
) -> Signature:
    if answer is not None and all(name in verified for name in answer.frames):
        return "valid"
    if answer is not None and any(
        name in stored and name not in verified for name in answer.frames
    ):
        return "invalid"
    return "missing"


def _cause(problem: str | None, invalid: Iterable[FrameHash]) -> str:
    """Return the verifier's ``problem``. It calls a frame with a bad signature missing."""
    for name in (f"frame {one.hex()[:16]}" for one in invalid):
        if problem == f"{name} is missing":
            return f"the signature of {name} does not match"
    return problem or ""


def _output(packs: Packs, digest: Digest) -> bytes | None:
    """Return the output that opens the voters' commitments, unless it was evicted."""
    with suppress(KeyError, P2pfleetError):
        return packs.read(cid_from_sha256(digest))
    return None


# ---- the audit in words --------------------------------------------------------------------------


class _Audit(NamedTuple):
    kind: AuditKind
    text: str


def _execution(certificate: Certificate, votes: Iterable[_Answer], verdicts: Verdicts) -> _Audit:
    """Describe a unit that the publisher executed. A peer's first vote is the one judged."""
    found: dict[PeerId, str] = {}
    for vote in votes:
        same = vote.digest == certificate.digest
        found.setdefault(vote.peer, "right" if same else verdicts.on(certificate.unit, vote.peer))
    right, wrong = (sum(one == kind for one in found.values()) for kind in ("right", "overruled"))
    if not right and not wrong:
        return _Audit("computed", "the publisher computed it itself")
    outcomes = [f"{counted(right, 'answer')} matched"] if right else []
    outcomes += [f"{counted(wrong, 'answer')} did not match"] if wrong else []
    text = f"the publisher executed it too, and its answer is final: {', '.join(outcomes)}"
    return _Audit("contradicted" if wrong else "matched", text)


def _sampling(
    stored: StoredJob,
    manifest: Manifest,
    state: str,
    signers: Iterable[SignerView],
    has_unchecked: bool,
) -> _Audit:
    """Describe a unit that rests on its votes."""
    computed_it = (one for one in signers if one["role"] == "for" and not one["endorsed"])
    if any(one["event"] in EXECUTED for one in computed_it):
        return _Audit(
            "sampled", "the publisher executed a sample of its batch again, and it matched"
        )
    if not manifest.trust.audit_ppm:
        return _Audit("none", "none: the job has no audits, so the unit rests on its votes alone")
    if state != "settled" and stored.state == "active":
        return _Audit("not yet", "not yet: it settles when a random sample of its lot has passed")
    if state != "settled":
        return _Audit("none", "none: the job ended before a sample of the unit's lot had passed")
    if has_unchecked:
        return _Audit(
            "unknown", "unknown: some of this job's results could not be sampled, perhaps this one"
        )
    return _Audit("lot passed", "the publisher executed a random sample of its lot, which passed")


def _copying(votes: int) -> _Audit:
    """Describe a unit that the publisher signed without executing it here."""
    text = "none here: the publisher copied the result from an earlier key or another data folder"
    return _Audit("copied", f"{text}, where it had {counted(votes, 'vote')}" if votes else text)
