"""Validation of manifests, closures, frames and peer records (``protocol/jobs.md``)."""

from typing import get_args

from p2pfleet.core.errors import ACCEPT, Ignore, Malformed, Reject, Verdict
from p2pfleet.core.model.decoding import PROMPT_BATCH_MAX
from p2pfleet.core.model.ids import PeerId, cid_sha256, sha256
from p2pfleet.core.model.job import (
    MAX_EXPIRY_MS,
    Exact,
    FixedQuorum,
    Limits,
    PrivateTable,
    UnitTable,
)
from p2pfleet.core.model.network import CLOCK_SKEW_MS, NetworkTerms
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.rules.shards import shard_of
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import (
    PUBLISHER_ENTRIES,
    Audit,
    Claim,
    Closure,
    Commit,
    Draft,
    Drop,
    Endorse,
    Entry,
    Failure,
    Frame,
    Gave,
    Keep,
    Manifest,
    OpenRingers,
    PeerRecord,
    Read,
    Release,
    Reveal,
    Snapshot,
    Visitor,
)
from p2pfleet.core.wire.names import MAX_TABLE_BYTES
from p2pfleet.core.wire.tables import needs_of, options_of

RECORD_LIFE_MS = 24 * 3600 * 1000
DRAFT_WEIGHT_BYTES = 2048

_RINGERS = b"p2pfleet-ringers-1:"
_BY_PUBLISHER = frozenset(get_args(PUBLISHER_ENTRIES))


def judge_manifest(manifest: Manifest, terms: NetworkTerms, wall_ms: int) -> Verdict:
    """Validate a manifest. An invalid one is Rejected, an untimely one Ignored."""
    if manifest.network != terms.id:
        return Reject("the manifest belongs to another network")
    if not fits(terms, manifest.publisher):
        return Reject("the publisher's key does not fit the network")
    if manifest.expires_ms <= manifest.issued_ms:
        return Reject("the job expires before it was issued")
    if manifest.expires_ms - manifest.issued_ms > MAX_EXPIRY_MS:
        return Reject("the job lasts longer than 30 days")
    if isinstance(manifest.stop, FixedQuorum) and manifest.stop.replicas_max < manifest.stop.quorum:
        return Reject("the quorum is larger than the number of replicas allowed")
    if manifest.shards > manifest.units:
        return Reject("the job has more shards than units")
    for cid in (manifest.model, manifest.table):
        try:
            cid_sha256(cid)
        except Malformed as error:
            return Reject(f"the manifest names its blobs wrongly: {error}")
    if manifest.table_bytes > MAX_TABLE_BYTES:
        return Reject("the unit table is too large")
    if manifest.model_bytes > manifest.limits.memory_bytes:
        return Reject("the model is larger than the memory that a unit may take")
    if manifest.expires_ms + CLOCK_SKEW_MS < wall_ms:
        return Ignore("the job has expired")
    if manifest.issued_ms - CLOCK_SKEW_MS > wall_ms:
        return Ignore("the job was issued in the future by this clock")
    return ACCEPT


def judge_frame(frame: Frame, manifest: Manifest, terms: NetworkTerms) -> Verdict:
    """Validate a frame against its job's manifest."""
    if frame.network != manifest.network:
        return Reject("the frame belongs to another network")
    if not fits(terms, frame.author):
        return Reject("the author's key does not fit the network")
    if frame.shard >= manifest.shards:
        return Reject("the frame names a shard that the job does not have")
    published = frame.author == manifest.publisher
    for entry in frame.entries:
        if (type(entry) in _BY_PUBLISHER) != published and type(entry) is not Gave:
            if published:
                return Reject("the publisher does not run units of its own job")
            return Reject("somebody else than the publisher says what is right")
        fault = _entry_fault(entry, manifest) or _astray(entry, frame.shard, manifest)
        if fault:
            return Reject(fault)
    return ACCEPT


def _entry_fault(entry: Entry, manifest: Manifest) -> str:
    if max(named_units(entry), default=0) >= manifest.units:
        return "the frame names a unit that the job does not have"
    # Hot path: with the message types' metaclass, a failing match pattern costs 95 ns, and a type
    # test 20 ns.
    if type(entry) is Reveal:
        items = entry.items
        most = manifest.limits.output_bytes
        if max([item.length for item in items]) > most:
            return "the frame votes for an output larger than the job allows"
        if len(items) > 1 and len({(item.unit, item.attempt) for item in items}) != len(items):
            return "the frame votes twice on a unit"
    elif type(entry) is Commit:
        made = entry.items
        if len(made) > 1 and len({(item.unit, item.attempt) for item in made}) != len(made):
            return "the frame commits twice to a unit"
    elif type(entry) is Endorse:
        if isinstance(manifest.comparison, Exact):
            return "the frame endorses where results are compared byte for byte"
    elif type(entry) is OpenRingers and ringers_hash(entry) != manifest.trust.ringers:
        return "the ringers are not those that the manifest names"
    return ""


def _astray(entry: Entry, shard: int, manifest: Manifest) -> str:
    if manifest.shards == 1 or isinstance(entry, OpenRingers):
        return ""
    of = (manifest.salt, manifest.units, manifest.shards)
    if any(shard_of(*of, unit) != shard for unit in named_units(entry)):
        return "the frame names a unit of another shard"
    return ""


def weight(entry: Entry) -> int:
    """Return an entry's cost in its author's frame budget: about one per unit or blob."""
    if type(entry) is Claim or type(entry) is Release:
        return len(entry.units)
    if type(entry) is Reveal or type(entry) is Commit:
        return len(entry.items)
    if type(entry) is Keep or type(entry) is Drop:
        return len(entry.digests)
    if type(entry) is Gave:
        return max(1, len(entry.digests) + len(entry.units))
    if type(entry) is Draft:
        return 1 + len(entry.tokens) // DRAFT_WEIGHT_BYTES
    return len(named_units(entry))


def named_units(entry: Entry) -> tuple[int, ...]:
    """Return the units that an entry names."""
    if type(entry) is Claim or type(entry) is Release:
        return entry.units
    if type(entry) is Reveal or type(entry) is Commit:
        return tuple([item.unit for item in entry.items])
    if type(entry) is OpenRingers:
        return tuple([ringer.unit for ringer in entry.ringers])
    if type(entry) is Keep or type(entry) is Drop:
        return ()
    if type(entry) is Read or type(entry) is Gave:
        return entry.units
    assert isinstance(entry, (Failure, Endorse, Audit, Draft))
    return (entry.unit,)


def ringers_hash(opened: OpenRingers) -> bytes:
    """Return the hash with which a manifest commits to its ringers."""
    return sha256(_RINGERS + opened.secret + encode(opened.ringers))


def judge_snapshot(snapshot: Snapshot, terms: NetworkTerms) -> Verdict:
    """Validate a trust snapshot."""
    if snapshot.network != terms.id:
        return Reject("the trust snapshot belongs to another network")
    if not fits(terms, snapshot.publisher):
        return Reject("the publisher's key does not fit the network")
    return ACCEPT


def judge_record(record: PeerRecord, terms: NetworkTerms, wall_ms: int) -> Verdict:
    """Validate a peer record."""
    if record.network != terms.id:
        return Reject("the peer record belongs to another network")
    if not fits(terms, record.peer):
        return Reject("the peer's key does not fit the network")
    if record.expires_ms <= record.issued_ms:
        return Reject("the peer record expires before it was issued")
    if record.expires_ms - record.issued_ms > RECORD_LIFE_MS:
        return Reject("the peer record lasts longer than a day")
    if record.expires_ms + CLOCK_SKEW_MS < wall_ms:
        return Ignore("the peer record has expired")
    if record.issued_ms - CLOCK_SKEW_MS > wall_ms:
        return Ignore("the peer record was issued in the future by this clock")
    return ACCEPT


def beyond(asked: Limits, most: Limits) -> str:
    """Return why the limits ``asked`` exceed the owner's limits ``most``; empty if they do not."""
    if asked.memory_bytes > most.memory_bytes:
        return (
            f"a unit may take {asked.memory_mb} MiB of memory, "
            f"more than the {most.memory_bytes >> 20} MiB that the owner allows"
        )
    if asked.cpu_ms > most.cpu_ms:
        return (
            f"a unit may take {asked.cpu_ms / 1000:.0f} s of processor time, "
            f"more than the {most.cpu_ms / 1000:.0f} s that the owner allows"
        )
    if asked.output_bytes > most.output_bytes:
        return (
            f"a unit may give {asked.output_bytes >> 20} MiB of output, "
            f"more than the {most.output_bytes >> 20} MiB that the owner allows"
        )
    return ""


def table_fault(table: UnitTable, manifest: Manifest) -> str | None:
    """Return why a unit table contradicts its manifest, or ``None``."""
    if len(table.units) != manifest.units:
        return f"it lists {len(table.units)} units where {manifest.units} are promised"
    if sum(unit.length for unit in table.units) != manifest.total_bytes:
        return "its units do not add up to the promised bytes"
    if isinstance(table, PrivateTable) and manifest.shards > 1:
        return "the job is private, and its publisher cannot be connected with several shards"
    options = options_of(table)
    if not set(options.needs) <= set(needs_of(table)):
        return "it does not declare the needs of its options"
    if manifest.model_bytes + options.weights_bytes > manifest.limits.memory_bytes:
        return "the model with its weights is larger than the memory that a unit may take"
    if len({blob.sha256 for blob in options.weights}) != len(set(options.weights)):
        return "it gives two lengths for one blob of the weights"
    if options.decoding is not None and options.batch > PROMPT_BATCH_MAX:
        return f"a batch has {options.batch} prompts, more than {PROMPT_BATCH_MAX}"
    if (-(-options.items // options.batch) != manifest.units) if options.batch else options.items:
        return f"{options.items} items in batches of {options.batch} are not {manifest.units} units"
    for number, unit in enumerate(table.units):
        if unit.pack >= len(table.packs):
            return f"unit {number} lies in a pack that it does not list"
        if unit.length > manifest.limits.memory_bytes:
            return f"the input of unit {number} is larger than the memory that it may take"
    for cid in table.packs:
        try:
            cid_sha256(cid)
        except Malformed as error:
            return f"a pack of it is {error}"
    return None


def judge_visitor(visitor: Visitor, source: PeerId, terms: NetworkTerms) -> Verdict:
    """Validate a visitor's statement that ``source`` delivered. Only its gateway may."""
    if visitor.network != terms.id:
        return Reject("the visitor belongs to another network")
    if not fits(terms, visitor.peer):
        return Reject("the visitor's key does not solve the puzzle")
    if visitor.gateway != source or visitor.peer == source:
        return Reject("the statement does not come from the visitor's gateway")
    return ACCEPT


def judge_closure(closure: Closure, manifest: Manifest) -> Verdict:
    """Validate a closure against its job's manifest."""
    if closure.network != manifest.network:
        return Reject("the closure belongs to another network")
    if closure.publisher != manifest.publisher:
        return Reject("somebody else than the publisher closes the job")
    return ACCEPT
