"""What leaves a machine, to whom, why, and how to switch it off: one table for every field.

``p2pfleet privacy`` prints it. Every field of every message stands in exactly one entry, those of
libp2p's messages too, which are written ``<protocol>/<Message>``; a test fails for a field that
stands nowhere. Who adds one says here what it tells of its sender, in words for the owner.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

import msgspec

Audience = Literal["everybody", "connected", "job", "publisher", "delegate", "lan", "own"]

AUDIENCES: Mapping[Audience, str] = {
    "everybody": "everybody on the network",
    "connected": "the peers that your node is connected to",
    "job": "those who work on the same part of a job, its publisher, and whoever asks them",
    "publisher": "the publisher of a job that your node worked on",
    "delegate": "the volunteer that you name",
    "lan": "everybody on your LAN",
    "own": "other machines of yours, those that you listed on this one",
}


class Disclosure(msgspec.Struct, frozen=True, kw_only=True):
    """One thing that is told. ``key`` is its name for scripts; ``off`` says how to switch it off,
    or why that cannot be; ``publishing``: only who publishes a job tells it. ``fields`` are the
    names of fields by message, separated by spaces."""

    key: str
    what: str
    to: Audience
    why: str
    off: str
    publishing: bool = False
    fields: Mapping[str, str]


DISCLOSURES: tuple[Disclosure, ...] = (
    Disclosure(
        key="peer-id",
        what="your node's key, the same every day",
        to="everybody",
        why="Signatures, votes, your record and your credit hang on it.",
        off="A new data folder has a new key, without record and credit. Your name is nowhere.",
        fields={
            "PeerRecord": "peer",
            "Frame": "author",
            "AuthorPosition": "author",
            "Sealed": "signer signature",
            "identify/Identify": "public_key",
            "noise/NoiseHandshakePayload": "identity_key identity_sig",
            "dht/Message.Peer": "id",
            "dht/Record": "author signature",
            "autonat/Message.PeerInfo": "id",
            "relay/PeerId": "id",
            "gossip/Message": "from_id key signature",
            "gossip/PeerInfo": "peerID",
            "record/PeerRecord": "peer_id",
            "envelope/Envelope": "public_key signature",
        },
    ),
    Disclosure(
        key="addresses",
        what="your IP address, and the port at which your node can be dialled",
        to="everybody",
        why="Connections come from an address, and others find your node by it.",
        off=(
            "Not while the node is connected; a VPN hides it behind another. Addresses within your"
            " home stay there, unless the whole network lives on such ones or 'announce' names one."
        ),
        fields={
            "PeerRecord": "addresses",
            "Ticket": "port",
            "identify/Identify": "listen_addrs observed_addr signedPeerRecord",
            "dht/Message": "senderRecord",
            "dht/Message.Peer": "addrs connection signedRecord",
            "autonat/Message.PeerInfo": "addrs",
            "autonat/Message.DialResponse": "addr",
            "relay/PeerId": "addrs",
            "relay/Reservation": "addrs",
            "relay/HopMessage": "senderRecord",
            "punch/HolePunch": "ObsAddrs",
            "gossip/RPC": "senderRecord",
            "gossip/PeerInfo": "signedPeerRecord",
            "record/PeerRecord": "addresses",
            "record/PeerRecord.AddressInfo": "multiaddr",
            "envelope/Envelope": "payload",
        },
    ),
    Disclosure(
        key="presence",
        what="when your node is there: connections begin and end",
        to="connected",
        why="Who is gone is replaced at once.",
        off="Let the node run while you are away; 'p2pfleet pause' keeps it connected.",
        fields={"Hello": "record", "dht/Message": "providerPeers closerPeers"},
    ),
    Disclosure(
        key="software",
        what="the versions of p2pfleet and of what it speaks",
        to="connected",
        why="Nodes of different versions have to understand each other.",
        off="It cannot be switched off.",
        fields={
            "PeerRecord": "software",
            "Hello": "oldest newest minor",
            "Goodbye": "oldest newest minor software",
            "identify/Identify": "protocol_version agent_version protocols",
        },
    ),
    Disclosure(
        key="offer",
        what="whether your node volunteers, publishes or helps newcomers; how many units at once",
        to="connected",
        why="Publishers see how many volunteers there are.",
        off="Set 'roles' and 'slots' in node.toml.",
        fields={"PeerRecord": "roles slots"},
    ),
    Disclosure(
        key="machine",
        what=(
            "how well your sandbox holds (its grade), the version of ONNX Runtime, and how your"
            " processor rounds (its numeric class, shared by machines of its kind)"
        ),
        to="connected",
        why="Answers of one numeric class are equal to the last digit.",
        off="It cannot be switched off. No name of a processor, device or system is in it.",
        fields={
            "PeerRecord": "capability",
            "Capability": "grade numeric_class onnxruntime",
        },
    ),
    Disclosure(
        key="clock",
        what="your machine's clock, and when your node was started, to the second",
        to="connected",
        why="Nodes need clocks that agree to two minutes; a restarted node counts anew.",
        off="It cannot be switched off. The time zone is not told.",
        fields={
            "PeerRecord": "sequence issued_ms expires_ms",
            "Frame": "incarnation sequence",
            "AuthorPosition": "incarnation next_sequence",
            "Acceptance": "accepted_ms",
            "dht/Record": "timeReceived",
            "gossip/Message": "seqno",
            "relay/Reservation": "expire",
            "relay/Voucher": "expiration",
            "record/PeerRecord": "seq",
        },
    ),
    Disclosure(
        key="work",
        what=(
            "which units your node takes, finishes, gives back or cannot run, and when: so also"
            " when your machine has time, and how fast it is"
        ),
        to="job",
        why="Others take over what your node gives back.",
        off="'p2pfleet pause' ends it. Why your node pauses or gives units back is never told.",
        fields={
            "Frame": "job shard entries",
            "Claim": "units",
            "Release": "units",
            "Failure": "unit attempt reason",
            "FramesSummary": "job positions snapshot shard serving whole direct",
            "JobsSummary": "open closed",
            "ShardsSummary": "job rows",
            "ShardRow": "shard members open age_s",
            "KeysWanted": "job recipient units",
            "gossip/RPC": "subscriptions",
            "gossip/RPC.SubOpts": "subscribe topicid",
        },
    ),
    Disclosure(
        key="delegated",
        what="as a publisher's key delegate: to whom you gave keys of its private job",
        to="publisher",
        why="It has to know who can read its inputs.",
        off="Give out keys for nobody: 'p2pfleet work reset PEER', and no 'trusted_publishers'.",
        fields={"Entrusted": "job answer first total readers", "Reader": "unit peer"},
    ),
    Disclosure(
        key="energy",
        what=(
            "once a job, when it is over: about how much energy it took here (one of six steps for"
            " each power of ten), and whether that was measured"
        ),
        to="publisher",
        why="Who has others compute should know what it takes.",
        off="Set 'tell_publishers = false' in the section [meter] of node.toml.",
        fields={"Spent": "job step measured"},
    ),
    Disclosure(
        key="answers",
        what="what the models answered on your machine, signed, and which answers of others agree",
        to="job",
        why="That is the work. It stays with the results of the job.",
        off="'p2pfleet pause' ends it; what is signed stays.",
        fields={
            "Commit": "seed_hash items",
            "CommitItem": "unit attempt commitment",
            "Reveal": "commit index seed items seen",
            "RevealItem": "unit attempt digest length",
            "Endorse": "unit attempt own digest",
            "VoteRef": "frame index item",
            "Certificate": "job unit digest snapshot votes against audit",
        },
    ),
    Disclosure(
        key="blobs",
        what="which models, inputs and results your node fetches, and which it keeps for others",
        to="job",
        why="Whoever needs them asks those who have them.",
        off="Set 'custody_mb = 0' to keep nothing for others.",
        fields={
            "Keep": "digests",
            "Drop": "digests",
            "BlobRequest": "network cid offset length",
            "BlobHeader": "found length",
            "RangesRequest": "network ranges",
            "BlobRange": "cid offset length",
            "Ranges": "ranges",
            "TicketRequest": "network",
            "Ticket": "ticket certificate lifetime_ms",
            "NoTicket": "wait_ms",
            "PiecesRequest": "network cid offset length held most waited_ms",
            "Pieces": "complete held take wait_ms",
        },
    ),
    Disclosure(
        key="relay",
        what="if a router hides your node: to the relay, with whom your node talks, and how much",
        to="connected",
        why="Two hidden nodes meet through a third. It cannot read what it carries.",
        off="Set 'relay = \"off\"' in node.toml; hidden nodes then do not reach yours.",
        fields={
            "relay/HopMessage": "type peer reservation limit status",
            "relay/StopMessage": "type peer limit status",
            "relay/Reservation": "voucher",
            "relay/Voucher": "relay peer",
            "relay/Limit": "duration data",
            "punch/HolePunch": "type",
            "autonat/Message": "type dial dialResponse",
            "autonat/Message.Dial": "peer",
            "autonat/Message.DialResponse": "status statusText",
        },
    ),
    Disclosure(
        key="member",
        what="in a closed network: that your key is a member, and the name that its owner gave it",
        to="connected",
        why="Members know each other by the list that the owner signed.",
        off="Ask the owner for a name that says less.",
        fields={
            "Members": "network owner page sequence issued_ms entries",
            "MemberEntry": "peer name admitted",
            "Invitation": "network owner key name uses issued_ms expires_ms",
            "Admission": "network key peer invitation",
            "Acceptance": "network member admission",
            "RosterSummary": "pages accepted",
        },
    ),
    Disclosure(
        key="lan",
        what="that a node of this network is here, its key, its address on the LAN, and its port",
        to="lan",
        why="Nodes on one LAN find each other without any help from outside.",
        off="Set 'mdns = false' in node.toml.",
        fields={},
    ),
    Disclosure(
        key="own-machines",
        what=(
            "whether it computes or why it pauses and until when, units, credit, energy, and since"
            " when it runs"
        ),
        to="own",
        why="You see your machines together.",
        off="'p2pfleet machines remove NAME'. On a new machine none is listed.",
        fields={
            "MachineReport": "software action sentence resumes_ms peers units credit energy_j up_s"
        },
    ),
    Disclosure(
        key="job",
        what=(
            "a job's name (the model's file name, unless '--name' gives another), when it was"
            " published and until when it runs, how many units it has, what each may use, and how"
            " sure you want to be; what you say it is for, and its priority, deadline and budget"
        ),
        to="everybody",
        why="Volunteers choose by it what they run.",
        off="Choose a '--name' that says nothing.",
        publishing=True,
        fields={
            "Manifest": (
                "network publisher name units total_bytes limits comparison stop shards lease_ms"
                " issued_ms expires_ms salt trust work labels effort"
            ),
            "Labels": "purpose subject licence",
            "Effort": "priority deadline_ms budget",
            "Limits": "memory_bytes cpu_ms output_bytes",
            "Tolerance": "outputs",
            "OutputTolerance": "name absolute relative",
            "FixedQuorum": "quorum replicas_max",
            "Confidence": "error_ppb faulty_ppm replicas_max",
            "Trust": "model_class snapshot ringers audit_ppm crowd step_ms window_ms",
            "Closure": "network job publisher completed issued_ms",
            "JobsRecord": "network publisher sequence issued_ms expires_ms jobs",
            "OwnJob": "job expires_ms",
            "dht/Record": "key value",
        },
    ),
    Disclosure(
        key="model",
        what="the model, with all that stands in its file: weights, names of layers, notes",
        to="everybody",
        why="Volunteers run it.",
        off="It cannot be hidden from those who run it.",
        publishing=True,
        fields={"Manifest": "model model_bytes"},
    ),
    Disclosure(
        key="inputs",
        what="every input, with the names of its arrays; not the names of your files and folders",
        to="everybody",
        why="Volunteers run the model on them, and any volunteer may get any unit.",
        off=(
            "With '--private' only those who run a unit can read its input; the others see how long"
            " it is. Take out beforehand what nobody may read."
        ),
        publishing=True,
        fields={"Manifest": "table table_bytes", "UnitKeys": "job units box"},
    ),
    Disclosure(
        key="chosen",
        what="with '--volunteers': the keys of those who may run your private job",
        to="everybody",
        why="Nobody else has to try.",
        off="Leave '--volunteers' out; then anybody may run a unit of it, and read that unit.",
        publishing=True,
        fields={},
    ),
    Disclosure(
        key="delegate",
        what="with '--key-delegate': the key of all of a private job, so every input and result",
        to="delegate",
        why="It gives out the keys of units while your machine is away.",
        off="Leave '--key-delegate' out; then units wait for your machine.",
        publishing=True,
        fields={"Entrust": "job box rows"},
    ),
    Disclosure(
        key="outputs",
        what="every result: until it is final to those who computed or keep it, then to everybody",
        to="everybody",
        why="Volunteers keep the results until you fetch them.",
        off="With '--private' only those who run a unit can read its result.",
        publishing=True,
        fields={"Wanted": "job units"},
    ),
    Disclosure(
        key="judgements",
        what="what you think of volunteers: passed checks, credit, and which units were tests",
        to="everybody",
        why="Anybody can recompute why a result counts.",
        off="With '--quorum' nobody's record weighs anything.",
        publishing=True,
        fields={
            "Snapshot": "network publisher model_class number issued_ms records",
            "PeerChecks": "peer checks",
            "Receipt": "network job publisher peer number units work credit issued_ms",
            "Audit": "unit digest",
            "OpenRingers": "secret ringers",
            "Ringer": "unit digest",
        },
    ),
    Disclosure(
        key="exclusions",
        what="which volunteers of a job were contradicted by your own executions",
        to="everybody",
        why="The other volunteers stop counting their claims and votes in that job.",
        off="With '--audit 0' your node executes only the units that are in dispute.",
        publishing=True,
        fields={"Excluded": "job peers"},
    ),
    Disclosure(
        key="network",
        what="which network your node is on, and what it passes on for others",
        to="connected",
        why="News reaches everybody from neighbour to neighbour.",
        off="It cannot be switched off. Nothing of it tells of your machine.",
        fields={
            "PeerRecord": "network",
            "Frame": "network",
            "Hello": "network",
            "Requirement": "network owner sequence issued_ms onnxruntime",
            "Sealed": "body",
            "Deliver": "sealed",
            "Proof": "first second",
            "noise/NoiseHandshakePayload": "extensions",
            "noise/NoiseExtensions": "webtransport_certhashes stream_muxers early_data",
            "dht/Message": "type clusterLevelRaw key record",
            "gossip/RPC": "publish control testExtension",
            "gossip/Message": "data topicIDs",
            "gossip/ControlMessage": (
                "ihave iwant graft prune idontwant extensions observe unobserve"
            ),
            "gossip/ControlExtensions": "topicObservation testExtension",
            "gossip/ControlIHave": "topicID messageIDs",
            "gossip/ControlIWant": "messageIDs",
            "gossip/ControlGraft": "topicID",
            "gossip/ControlPrune": "topicID peers backoff",
            "gossip/ControlIDontWant": "messageIDs",
            "gossip/ControlObserve": "topicID",
            "gossip/ControlUnobserve": "topicID",
            "gossip/TopicDescriptor": "name auth enc",
            "gossip/TopicDescriptor.AuthOpts": "mode keys",
            "gossip/TopicDescriptor.EncOpts": "mode keyHashes",
            "envelope/Envelope": "payload_type",
        },
    ),
)

NEVER = (
    "battery, charge, range, temperatures and everything else that your sources tell",
    "where your car or your machine is, its VIN, its name",
    "why and until when your node pauses, your hours, your tariffs",
    "what you use, but for what 'energy' says",
    "the names of your machine and your user, paths and names of files",
    "addresses of your home's own network (but to your LAN), and hardware addresses",
    "passwords and tokens",
)
"""Data that is never sent. A test searches the traffic of real nodes for it."""
