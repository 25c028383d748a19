"""The privacy table: what a node sends, to whom, why, and how to turn it off.

``p2pfleet privacy`` prints it. Every field of every message appears in exactly one entry, including
libp2p's (written ``<protocol>/<Message>``), and a test fails if one is missing. When you add a
field, describe here what it discloses about its sender, in words for the node's owner.
"""

from collections.abc import Mapping
from typing import Literal

import msgspec

Audience = Literal[
    "everybody",
    "connected",
    "job",
    "publisher",
    "project",
    "owner",
    "page",
    "source",
    "readers",
    "delegate",
    "lan",
    "own",
]

AUDIENCES: Mapping[Audience, str] = {
    "everybody": "everybody on the network",
    "connected": "the peers that your node is connected to",
    "job": "the volunteers of the same shard, the publisher, and any peer that asks them",
    "publisher": "the publisher of a job that your node worked on",
    "project": "the owner, the publishers and the hosts of each project that you have joined",
    "owner": "the owner of a closed project",
    "page": "the web server of the page of each project that you have joined",
    "source": "the server from which you installed p2pfleet",
    "readers": "the volunteers that compute a row, and the hosts or volunteers that keep it",
    "delegate": "the volunteer that you name",
    "lan": "everybody on your LAN",
    "own": "your other machines that are listed on this one",
}


class Disclosure(msgspec.Struct, frozen=True, kw_only=True):
    """One item that a node discloses. ``key`` is its name for scripts; ``off`` says how to switch
    it off, or why that is impossible; ``publishing`` is set if only publishers send it. ``fields``
    maps message names to field names, separated by spaces."""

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
        what="your node's public key, which does not change",
        to="everybody",
        why="Signatures, votes, your reputation and your credit are tied to it.",
        off="A new data folder has a new key, without reputation or credit.",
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
        key="name",
        what="your 'display_name', if you set one; a project's public page shows it with your work",
        to="project",
        why="The project can thank you by name.",
        off=(
            "Clear it in 'p2pfleet ui', or remove it from node.toml and restart. Each of them "
            "forgets it at the next contact; until then 'p2pfleet status' names the pages."
        ),
        fields={"Named": "name", "NameDropped": ""},
    ),
    Disclosure(
        key="host-name",
        what="only with the worker profile: this machine's host name, without its domain",
        to="owner",
        why="The owner can tell the members apart. No public page shows it.",
        off="Join with another profile.",
        fields={"MachineNamed": "name"},
    ),
    Disclosure(
        key="addresses",
        what="your IP address, and the port that your node listens on",
        to="everybody",
        why="Every connection has an address, and peers use it to find your node.",
        off=(
            "Not possible while connected; a VPN substitutes its own address. Private "
            "addresses stay on your LAN, unless the whole network uses private addresses "
            "or 'announce' lists one."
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
        what="when your node is online: its connections open and close",
        to="connected",
        why="Peers replace a node as soon as it leaves.",
        off="Keep the node running while you are away; 'p2pfleet pause' keeps it connected.",
        fields={"Hello": "record", "dht/Message": "providerPeers closerPeers"},
    ),
    Disclosure(
        key="software",
        what="the versions of p2pfleet and of its protocols",
        to="connected",
        why="Nodes of different versions must interoperate.",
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
        what="your node's roles (volunteer, publisher, bootstrap) and its number of slots",
        to="connected",
        why="Publishers see how many volunteers there are.",
        off="Set 'roles' and 'slots' in node.toml.",
        fields={"PeerRecord": "roles slots"},
    ),
    Disclosure(
        key="limits",
        what=(
            "on request: your limits for one unit (memory, CPU time, output), which kinds of "
            "models and operators your node accepts, and which jobs of that peer it cannot compute"
        ),
        to="connected",
        why="A publisher learns why volunteers skip its job.",
        off="They are 'memory_mb', 'unit_cpu_s' and 'contrib_ops' in node.toml, not measurements.",
        fields={"Offer": "limits accepts"},
    ),
    Disclosure(
        key="available",
        what="on request: whether your node would start a unit of that peer now, but not why",
        to="connected",
        why="A publisher can tell paused volunteers from a broken connection.",
        off="A peer that your work filter excludes ('p2pfleet work') is always told no.",
        fields={"Offer": "available"},
    ),
    Disclosure(
        key="machine",
        what=(
            "your sandbox grade, the ONNX Runtime version, and how your CPU rounds (its "
            "numeric class, shared by similar machines)"
        ),
        to="connected",
        why="Machines of one numeric class produce identical results.",
        off="It cannot be switched off. It includes no CPU, device or system name.",
        fields={
            "PeerRecord": "capability",
            "Capability": "grade numeric_class onnxruntime",
        },
    ),
    Disclosure(
        key="clock",
        what="your machine's clock and your node's start time, to the second",
        to="connected",
        why="Clocks must agree within two minutes, and a restart begins a new frame sequence.",
        off="It cannot be switched off. The time zone is not sent.",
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
            "which units your node claims, finishes, releases or cannot run, and when; "
            "this shows when your machine is available and how fast it is"
        ),
        to="job",
        why="Other volunteers take over the units that your node releases.",
        off="'p2pfleet pause' stops it. The reason for a pause or a release is never sent.",
        fields={
            "Frame": "job shard entries",
            "Claim": "units",
            "Read": "units",
            "Release": "units",
            "Failure": "unit attempt reason",
            "FramesSummary": "job positions snapshot shard serving whole direct",
            "Follow": "job shard positions",
            "Sync": "job shard number",
            "Synced": "job number written",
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
        what="as a publisher's key delegate: which peers you gave keys of its private job",
        to="publisher",
        why="The publisher must know who can read its inputs.",
        off="Run 'p2pfleet work reset PEER', and leave 'trusted_publishers' empty.",
        fields={"Entrusted": "job answer first total readers", "Reader": "unit peer"},
    ),
    Disclosure(
        key="energy",
        what=(
            "once per job, at its end: roughly how much energy it used on your machine "
            "(six steps per power of ten), and whether that was measured"
        ),
        to="publisher",
        why="Publishers should know the energy cost of their jobs.",
        off="Set 'tell_publishers = false' in the [meter] section of node.toml.",
        fields={"Spent": "job step measured"},
    ),
    Disclosure(
        key="answers",
        what="your machine's signed results, and which results of other volunteers match them",
        to="job",
        why="They are the work itself, and are stored with the job's results.",
        off="'p2pfleet pause' stops it; results that are already signed remain.",
        fields={
            "Commit": "seed_hash items",
            "CommitItem": "unit attempt commitment",
            "Reveal": "commit index seed items seen",
            "RevealItem": "unit attempt digest length",
            "Endorse": "unit attempt own digest",
            "Draft": "unit tokens",
            "VoteRef": "frame index item",
            "Certificate": "job unit digest snapshot votes against audit",
        },
    ),
    Disclosure(
        key="blobs",
        what="which models, inputs and results your node fetches, and which it stores for others",
        to="job",
        why="Peers fetch them from the nodes that have them.",
        off="Set 'custody_mb = 0' to store nothing for others.",
        fields={
            "Keep": "digests",
            "Drop": "digests",
            "Gave": "peer digests units",
            "BlobRequest": "network cid offset length",
            "BlobHeader": "found length",
            "RangesRequest": "network ranges",
            "BlobRange": "cid offset length",
            "Ranges": "ranges",
            "CompressedRequest": "request",
            "Block": "lags data planes",
            "CompressedInput": "length blocks",
            "TicketRequest": "network",
            "Ticket": "ticket certificate lifetime_ms",
            "NoTicket": "wait_ms",
            "PiecesRequest": "network cid offset length held most waited_ms",
            "Pieces": "complete held take wait_ms",
            "InputsRequest": "job units fetch",
            "InputStates": "states",
        },
    ),
    Disclosure(
        key="relay",
        what="if your node is behind NAT: the relay sees whom it talks to, and how much",
        to="connected",
        why="Two nodes behind NAT connect through a third, which cannot read the traffic.",
        off="Set 'relay = \"off\"' in node.toml; nodes behind NAT then cannot reach yours.",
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
        why="Members recognise each other by the owner's signed list.",
        off="Ask the owner for a less revealing name.",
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
        what=(
            "that p2pfleet runs here, with its LAN address and port, under a name that changes "
            "with the address; only those who know the project can tell which one it is"
        ),
        to="lan",
        why="Nodes on one LAN find each other without an outside server.",
        off="Set 'mdns = false' in node.toml.",
        fields={},
    ),
    Disclosure(
        key="upnp",
        what=(
            "in an open project: a search for a UPnP router; the router is asked to forward two "
            "ports, labelled 'p2pfleet', until the node stops"
        ),
        to="lan",
        why="Peers can then dial a node behind NAT directly, instead of through a relay.",
        off="Set 'upnp = false' in node.toml.",
        fields={},
    ),
    Disclosure(
        key="own-machines",
        what=(
            "whether the node is computing, or why and until when it is paused; its units, "
            "credit, energy and uptime"
        ),
        to="own",
        why="You can see all your machines in one place.",
        off="Run 'p2pfleet machines remove NAME'. By default no machine is listed.",
        fields={
            "MachineReport": "software action sentence resumes_ms peers units credit energy_j up_s"
        },
    ),
    Disclosure(
        key="job",
        what=(
            "a job's name (the model's file name, unless you set '--name'), publication "
            "and expiry times, number of units, resource limits, validation rule, stated "
            "purpose, priority, deadline and budget"
        ),
        to="everybody",
        why="Volunteers use it to choose what they run.",
        off="Choose a neutral '--name'.",
        publishing=True,
        fields={
            "Manifest": (
                "network publisher name units total_bytes limits comparison stop shards lease_ms"
                " issued_ms expires_ms salt trust work labels effort"
            ),
            "KeptManifest": (
                "network publisher name units total_bytes limits comparison stop shards lease_ms"
                " issued_ms expires_ms salt trust work labels effort"
            ),
            "Labels": "purpose subject licence",
            "Effort": "priority deadline_ms budget",
            "Limits": "memory_bytes cpu_ms output_bytes",
            "Tolerance": "outputs",
            "OutputTolerance": "name absolute relative",
            "FixedQuorum": "quorum replicas_max",
            "QuorumOrOwn": "quorum replicas_max",
            "Confidence": "error_ppb faulty_ppm replicas_max",
            "Trust": "model_class snapshot ringers audit_ppm crowd step_ms window_ms",
            "Closure": "network job publisher completed issued_ms",
            "JobsRecord": "network publisher sequence issued_ms expires_ms jobs",
            "OwnJob": "job expires_ms",
            "dht/Record": "key value",
        },
    ),
    Disclosure(
        key="project",
        what=(
            "as a project's owner: its name, purpose, contact, page, publishers and needs, and "
            "your node's current addresses and release; also on the project's public page"
        ),
        to="everybody",
        why="Volunteers decide by it whether to join, and find the network.",
        off="Change it with 'p2pfleet project update'. 'announce' in node.toml sets the addresses.",
        publishing=True,
        fields={
            "Description": (
                "network owner sequence issued_ms name purpose contact publishers addresses page"
                " download_mb memory_mb"
            )
        },
    ),
    Disclosure(
        key="key-changes",
        what="as a project's owner: its earlier keys, its public recovery key, and their dates",
        to="everybody",
        why="Members follow the project to its new key.",
        off="Nothing is sent until you replace the key, recover it, or add a recovery key.",
        publishing=True,
        fields={
            "KeyChange": "network signer kind key issued_ms sequence revoked",
            "Succession": "changes description parting",
        },
    ),
    Disclosure(
        key="page-visits",
        what=(
            "your IP address and version, in requests for the description: once or twice an hour,"
            " and more often while the owner's node is not connected; so does a"
            " server that the page redirects to, or that a newer description names"
        ),
        to="page",
        why="A node that has lost the project learns its new addresses, or its new key.",
        off="It ends when you leave the project.",
        fields={},
    ),
    Disclosure(
        key="release-check",
        what="your IP address and version, once a day while the dashboard is open",
        to="source",
        why="The dashboard announces a newer release.",
        off="Set the environment variable P2PFLEET_NO_RELEASE_CHECK to 1.",
        fields={},
    ),
    Disclosure(
        key="visitors",
        what=(
            "the throw-away keys of the browser tabs that compute through your project's page, and"
            " which of them share an address block, but no address"
        ),
        to="everybody",
        why="Peers fetch the tabs' outputs from your node, and count quorums of one gateway.",
        off="Leave 'visitors' in node.toml off.",
        publishing=True,
        fields={
            "Visitor": "network job peer gateway",
            "BlockVisitor": "network job peer gateway block",
        },
    ),
    Disclosure(
        key="model",
        what="the whole model file: weights, layer names, metadata, and any schema or choices",
        to="everybody",
        why="Volunteers run it.",
        off="It cannot be hidden from the volunteers that run it.",
        publishing=True,
        fields=dict.fromkeys(("Manifest", "KeptManifest"), "model model_bytes"),
    ),
    Disclosure(
        key="asking",
        what="that you are preparing a job, or that one of your jobs waits for volunteers",
        to="connected",
        why="Your node asks volunteers for their limits and availability.",
        off="It cannot be switched off. The request names no job.",
        publishing=True,
        fields={"OfferWanted": ""},
    ),
    Disclosure(
        key="leaving",
        what="that you are about to go offline while a job runs",
        to="connected",
        why="Volunteers then copy the job's inputs without delay.",
        off="Keep the command or your node running until the job is over.",
        publishing=True,
        fields={"Leaving": "job"},
    ),
    Disclosure(
        key="halting",
        what="that you have paused, changed or cancelled a job",
        to="connected",
        why="Volunteers then stop, and keep their results until your node has collected them.",
        off="It cannot be switched off.",
        publishing=True,
        fields={"Halt": "job"},
    ),
    Disclosure(
        key="inputs",
        what="the row's input, with the names of its arrays, but not your file and folder names",
        to="readers",
        why="Volunteers run the model on it. 'p2pfleet job show' says who read how many rows.",
        off=(
            "A closed project admits only those that you invite. "
            "Its hosts cannot read it; with '--private', no keeper can."
        ),
        publishing=True,
        fields={"UnitKeys": "job units box"},
    ),
    Disclosure(
        key="hashes",
        what="the size and hash of each unit's input and result, which can confirm a guess",
        to="everybody",
        why="Every node checks what it receives.",
        off="In a closed project or with '--private', the hashes are those of encrypted data.",
        publishing=True,
        fields=dict.fromkeys(("Manifest", "KeptManifest"), "table table_bytes"),
    ),
    Disclosure(
        key="chosen",
        what="with '--volunteers': the keys of the peers that may run your private job",
        to="everybody",
        why="Other volunteers can skip the job.",
        off="Omit '--volunteers'; then any volunteer may run a unit and read it.",
        publishing=True,
        fields={},
    ),
    Disclosure(
        key="delegate",
        what="with '--key-delegate': the key to every input and result of a private job",
        to="delegate",
        why="The delegate issues unit keys while your machine is offline.",
        off="Omit '--key-delegate'; then units wait until your machine is online.",
        publishing=True,
        fields={"Entrust": "job box rows"},
    ),
    Disclosure(
        key="outputs",
        what="the row's result",
        to="readers",
        why="Volunteers store the results until you fetch them.",
        off="A closed project's hosts cannot read it; with '--private', no keeper can.",
        publishing=True,
        fields={"Wanted": "job units"},
    ),
    Disclosure(
        key="judgements",
        what="your assessment of volunteers: passed checks, credit, and which units were tests",
        to="everybody",
        why="Anyone can verify why a result was accepted.",
        off="With '--quorum 2', no reputation is handed out.",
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
        key="progress",
        what=(
            "whether a job has texts, pictures or sound, how much, and how much of it is done; of "
            "a private job, only volunteers with accepted results learn that"
        ),
        to="connected",
        why="Volunteers see what they did, and how far the job is.",
        off="Use '--private'.",
        publishing=True,
        fields={
            "TaskProgress": "figures",
            "TaskFigures": "task name purpose started_ms expires_ms state kind total size done "
            "open",
            "OpenPart": "job total done",
            "Amounts": "jobs",
            "JobAmount": "job task kind units amount",
        },
    ),
    Disclosure(
        key="statements",
        what="the same for all your public jobs, past ones too, and each volunteer's share",
        to="project",
        why="The project's page lists the jobs and adds up the work.",
        off="Use '--private'. Publishers other than the owner are not told.",
        publishing=True,
        fields={
            "WorkStatement": "network publisher sequence figures settled helpers shares",
            "PeerShare": "peer amount work",
            "Statements": "after statements",
            "StatementsHeld": "sequence",
        },
    ),
    Disclosure(
        key="exclusions",
        what="which volunteers of a job gave results that your own executions contradicted",
        to="everybody",
        why="The other volunteers stop counting their claims and votes in that job.",
        off="With '--audit 0', your node executes only disputed units.",
        publishing=True,
        fields={"Excluded": "job peers"},
    ),
    Disclosure(
        key="bans",
        what="the keys of the volunteers and visitors that you have banned, without addresses",
        to="everybody",
        why="The other volunteers stop counting them, and a banned one can tell its owner why.",
        off="Nothing is sent until you use 'p2pfleet project ban'.",
        publishing=True,
        fields={"Banned": "job peers"},
    ),
    Disclosure(
        key="project-bans",
        what="the keys and address blocks that you have banned from a project that you own",
        to="project",
        why="Your bans also hold at the project's hosts, and in the jobs of its other publishers.",
        off="Nothing is sent until you use 'p2pfleet project ban'.",
        publishing=True,
        fields={
            "BanList": "network owner sequence volunteers visitors blocks",
            "KeptBans": "before_ms bans",
        },
    ),
    Disclosure(
        key="tabs",
        what=(
            "if your node serves visitors: the number and limits of their tabs, and why they skip "
            "a job; a host also tells the project's owner their address blocks and keys"
        ),
        to="connected",
        why="A publisher sees who can compute its job, and the owner can ban an address block.",
        off="Set 'visitors = false' in node.toml.",
        publishing=True,
        fields={
            "TabsOffer": "tabs memory_bytes download_bytes skipped",
            "Skipped": "job reason",
            "Blocks": "blocks",
            "BlockTabs": "block tabs keys",
        },
    ),
    Disclosure(
        key="host",
        what="if your node is a host: its free disk space, places, volunteers by version, and "
        "jobs' progress; to the owner and publishers, also the state of its certificate",
        to="connected",
        why="A publisher sees how much work fits, and volunteers skip finished jobs.",
        off="Only a project's host sends it. Only the owner and publishers get the versions.",
        publishing=True,
        fields={
            "HostState": "room_bytes volunteers jobs health",
            "HostHealth": "disk free_bytes quota_percent certificate_ms renewal",
            "HostedJob": "job open",
            "Places": "places taken waiting waiting_at_addresses volunteers spread marks "
            "versions tab_engine",
            "VersionCount": "release onnxruntime volunteers",
        },
    ),
    Disclosure(
        key="network",
        what="which network your node is on, and the messages that it forwards",
        to="connected",
        why="Messages spread from peer to peer.",
        off="It cannot be switched off. It says nothing about your machine.",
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
    "battery charge, range, temperatures and all other telemetry",
    "the location of your car or machine, and your car's VIN or name",
    "why and until when your node pauses, and your tariffs",
    "your energy use, except for the rough figure per job",
    "your user name, paths and file names, and without the worker profile your host name",
    "private network addresses (except to your LAN) and hardware addresses",
    "passwords and tokens",
)
"""Data that is never sent. A test searches the traffic of real nodes for it."""
