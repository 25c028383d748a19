"""Replace attributes of libp2p and multiaddr, and list every name that this package relies on.

An assignment to a name that the library has renamed succeeds and does nothing, and so does an
override. Every assignment therefore goes through :func:`replace`, and :func:`check_names` looks up
all listed names when a node starts. Tests are named relative to ``tests/adapters/network/``, where
``test_patches.py`` keeps the lists complete.
"""

from pkgutil import resolve_name

from p2pfleet.core.errors import P2pfleetError

# Each entry is a module or a class, and then its names or those of its instances.
REPLACED = (
    # Admission control and bans, before a muxer is negotiated. Test: guard/test_bans.py
    ("libp2p.network.swarm:Swarm", "_handle_inbound_connection", "add_conn", "dial_peer"),
    ("libp2p.transport.upgrader:TransportUpgrader", "upgrade_connection"),
    # Connect timeout, name resolution and the swarm key. Test: guard/test_closed.py
    ("libp2p.transport.tcp.tcp:TCP", "dial"),
    # Our timeouts cover the whole handshake. Test: test_patches.py
    ("libp2p.protocol_muxer.generic_selector:GenericMultistreamSelector", "select"),
    ("libp2p.stream_muxer.muxer_multistream:MuxerMultistream", "negotiate_timeout"),
    # Only our dial queue decides whom to dial, and when to retry. Test: test_patches.py
    ("libp2p.network.auto_connector:AutoConnector", "maybe_connect", "run_background_task"),
    ("libp2p.network.swarm:Swarm", "retry_config"),
    # Report a closed connection at once. Test: test_sessions.py
    ("libp2p.network.swarm:Swarm", "remove_conn"),
    # A failing task must not end the node. Test: test_patches.py
    ("libp2p.tools.anyio_service.trio_manager:TrioManager", "run_task"),
    # Our yamux, which has bounded buffers. Test: test_heartbeat.py
    ("libp2p.stream_muxer.muxer_multistream:MuxerMultistream", "new_conn"),
    # Streams without locks, opened in one round trip. Test: test_patches.py
    ("libp2p.network.connection.swarm_connection", "NetStream"),
    ("libp2p.host.basic_host:BasicHost", "multiselect_client"),
    # No SO_REUSEPORT, so that a port in use is an error. Test: test_sessions.py
    ("libp2p.transport.tcp.tcp", "_set_reuse_flags"),
    # IPv4 and IPv6 on one port, and the address of an IPv6 peer. Test: discovery/test_names.py
    ("libp2p.transport.tcp.tcp", "_open_reuseport_listeners"),
    ("libp2p.io.trio:TrioTCPStream", "get_remote_address", "_cached_remote_address"),
    # Start without a name server. Test: discovery/test_names.py
    ("multiaddr.resolvers:DNSResolver", "__init__", "_resolver"),
    # This module logs through the root logger, which installs a handler. Test: test_patches.py
    ("libp2p.network.connection.swarm_connection", "logging"),
    # Advertise neither private addresses nor the exact time. Test: discovery/test_address_filter.py
    ("libp2p.host.basic_host:BasicHost", "get_addrs"),
    ("libp2p.peer.peer_record", "timestamp_seq"),
    # Count traffic for the daily limit. Test: guard/test_traffic_limit.py
    ("trio:SocketStream", "send_all", "receive_some", "aclose"),
    # Bound and rate-limit provider records. Test: discovery/test_record_store.py
    ("libp2p.kad_dht.kad_dht:KadDHT", "provider_store", "_check_provider_rate_limit"),
    # Bound DHT values, and refresh with one search. Test: discovery/test_records.py
    ("libp2p.kad_dht.kad_dht:KadDHT", "value_store", "refresh_routing_table"),
    # DHT limits; no ping for each node heard of; cached signature checks. Test: test_patches.py
    ("libp2p.kad_dht.kad_dht", "MAX_DHT_MESSAGE_SIZE", "QUERY_TIMEOUT"),
    ("libp2p.kad_dht.peer_routing", "MAX_DHT_MESSAGE_SIZE", "QUERY_TIMEOUT"),
    ("libp2p.kad_dht.provider_store", "MAX_DHT_MESSAGE_SIZE", "QUERY_TIMEOUT"),
    ("libp2p.kad_dht.value_store", "MAX_DHT_MESSAGE_SIZE"),
    ("libp2p.kad_dht.kad_dht:KadDHT", "_inbound_limiter"),
    ("libp2p.kad_dht.routing_table:KBucket", "_ping_peer"),
    ("libp2p.kad_dht.utils", "consume_envelope"),
    # Tell the DHT's dials from others. Test: discovery/test_origins.py
    ("libp2p.host.basic_host:BasicHost", "new_stream"),
    # Gossip ids are content hashes; sequence numbers never repeat. Test: test_patches.py
    ("libp2p.pubsub.gossipsub:GossipSub", "mcache"),
    ("libp2p.pubsub.pubsub:Pubsub", "counter"),
)

# What our subclasses override, or assign on themselves.
OVERRIDDEN = (
    # Refuse non-members during the handshake. Test: guard/test_closed.py
    ("libp2p.security.noise.transport:Transport", "get_pattern"),
    ("libp2p.security.noise.patterns:PatternXX", "handshake_inbound", "handshake_outbound"),
    ("libp2p.security.noise.patterns:BasePattern", "make_handshake_payload"),
    ("libp2p.network.connection.raw_connection:RawConnection", "read", "write", "close"),
    # The client's address behind a WebSocket. Test: test_pages.py
    ("libp2p.io.trio:TrioTCPStream", "get_remote_address"),
    # Validate, bound and score gossip. Tests: guard/test_scoring.py, test_hostile.py
    ("libp2p.pubsub.pubsub:Pubsub", "continuously_read_stream", "push_msg"),
    ("libp2p.pubsub.gossipsub:GossipSub", "handle_rpc", "publish", "add_peer", "remove_peer"),
    ("libp2p.pubsub.gossipsub:GossipSub", "heartbeat", "heartbeat_interval"),
    ("libp2p.pubsub.gossipsub:GossipSub", "_maintain_mesh_quality"),
    # Gossip ids are content hashes, not sequence numbers. Test: test_patches.py
    ("libp2p.pubsub.gossipsub:GossipSub", "_check_equivocation"),
    ("libp2p.pubsub.mcache:MessageCache", "put"),
    # Bound what peers can make a node remember. Test: discovery/test_strangers_records.py
    ("libp2p.peer.peerstore:PeerStore", "add_addrs", "add_protocols", "set_protocols"),
    ("libp2p.peer.peerstore:PeerStore", "consume_peer_record", "max_peers", "max_records"),
    ("libp2p.peer.peerstore:PeerStore", "peer_data_map", "peer_record_map"),
    ("libp2p.kad_dht.provider_store:ProviderStore", "add_provider", "get_providers"),
    # Store few DHT values, and only valid ones. Test: discovery/test_records.py
    ("libp2p.kad_dht.value_store:ValueStore", "_evict_if_full"),
    ("libp2p.records.validator:Validator", "validate", "select"),
    # Streams without locks, opened in one round trip. Test: test_sessions.py
    ("libp2p.network.stream.net_stream:NetStream", "read", "write", "set_state", "_state"),
    ("libp2p.protocol_muxer.multiselect_client:MultiselectClient", "select_one_of"),
)

# Private names that we use as they are. Many are first used long after the start.
USED = (
    ("libp2p.host.basic_host:BasicHost", "_push_identify_to_all_peers"),
    ("libp2p.kad_dht.provider_store:ProviderStore", "_get_providers_from_peer_with_closers"),
    ("libp2p.kad_dht.provider_store:ProviderStore", "_send_add_provider"),
    ("libp2p.kad_dht.value_store:ValueStore", "_get_from_peer", "_store_at_peer"),
    ("libp2p.network.connection.raw_connection:RawConnection", "_actual_addresses"),
    ("libp2p.network.connection.raw_connection:RawConnection", "_connection_type"),
    ("libp2p.network.swarm:Swarm", "_round_robin_index"),
    ("libp2p.pubsub.pubsub:Pubsub", "_is_msg_seen", "_mark_msg_seen"),
    ("libp2p.pubsub.pubsub:Pubsub", "_schedule_peer_stream_retry"),
    ("libp2p.security.noise.patterns:PatternXX", "_get_pubkey_from_noise_keypair"),
    ("libp2p.security.secure_session:SecureSession", "_drain"),
    ("libp2p.security.security_multistream:SecurityMultistream", "_selector"),
    ("libp2p.stream_muxer.muxer_multistream:MuxerMultistream", "_annotate_connection", "_selector"),
)


def replace(owner: object, name: str, new: object) -> None:
    """Set an existing attribute of a module, class or instance; else raise ``P2pfleetError``."""
    _require(owner, name)
    setattr(owner, name, new)


def check_names() -> None:
    """Raise ``P2pfleetError`` for the first listed name that the installed library lacks."""
    for path, *names in (*REPLACED, *OVERRIDDEN, *USED):
        try:
            owner = resolve_name(path)
        except (ImportError, AttributeError) as error:
            raise _incompatible(f"{path} cannot be loaded ({error})") from error
        for name in names:
            _require(owner, name)


def _require(owner: object, name: str) -> None:
    if isinstance(owner, type):
        # Not inherited names, which may be abstract. Those of instances show in the constructor.
        code = getattr(vars(owner).get("__init__"), "__code__", None)
        found = name in vars(owner) or (code is not None and name in code.co_names)
    else:
        found = hasattr(owner, name)
    if not found:
        raise _incompatible(f"{getattr(owner, '__name__', type(owner).__name__)}.{name} is missing")


def _incompatible(problem: str) -> P2pfleetError:
    return P2pfleetError(
        f"The installed network libraries do not fit this p2pfleet: {problem}.",
        "Install p2pfleet again in a new environment, which gets the right libp2p and multiaddr.",
    )
