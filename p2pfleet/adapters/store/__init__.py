"""A node's persistent data: the store, blobs, identity and data folder lock."""

from p2pfleet.adapters.store.ban_file import BanFile
from p2pfleet.adapters.store.data_folder import lock_data_dir
from p2pfleet.adapters.store.identity import load_or_create_identity, peer_of
from p2pfleet.adapters.store.json_file import JsonFile
from p2pfleet.adapters.store.machine_file import MachineFile
from p2pfleet.adapters.store.packs import FilePacks
from p2pfleet.adapters.store.partial import FilePartial
from p2pfleet.adapters.store.policy_state_file import PolicyStateFile
from p2pfleet.adapters.store.sqlite_store import SqliteStore

__all__ = [
    "BanFile",
    "FilePacks",
    "FilePartial",
    "JsonFile",
    "MachineFile",
    "PolicyStateFile",
    "SqliteStore",
    "load_or_create_identity",
    "lock_data_dir",
    "peer_of",
]
