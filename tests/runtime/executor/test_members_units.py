"""A closed project's jobs: who gets their secret, and where their decrypted units may go."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from p2pfleet.core import events as ev
from p2pfleet.core.effects import OpenJob
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import peer_text, sha256
from p2pfleet.core.model.network import NetworkFile, NetworkParameters, with_recovery
from p2pfleet.core.rules.hosts import HOST_NAME, HOST_PREFIX, MEMBERS_PREFIX
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import MemberEntry
from p2pfleet.core.wire.tables import decode_table, for_members
from p2pfleet.publishing.node.project_terms import secret_holders
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.crypto.signing import Signer
from tests.core.samples import ALICE, OWNER, peer
from tests.runtime.workbench import JOB, PUBLISHER, job_of
from tests.sandbox.guarded import guarded
from tests.support.core.closed_network import closed_node
from tests.support.runtime.tabs import INPUTS, FakeTab, _short_waits, rig
from tests.support.waiting import until

__all__ = ["_short_waits"]

MEMBER, STRANGER = Signer(b"\1" * 32), Signer(b"\2" * 32)
LOCK = JobCipher(b"\4" * 32, b"\3" * 16, for_members=True)


def open_job(there) -> None:
    packs = there.there.packs
    manifest = job_of(packs, *(LOCK.unit(n).encrypt("input", x) for n, x in enumerate(INPUTS)))
    boxes = LOCK.boxes(PUBLISHER, [MEMBER.peer])
    table = encode(for_members(decode_table(packs.read(manifest.table)), boxes))
    manifest = replace(manifest, table=packs.add(table), table_bytes=len(table))
    there.there.act(OpenJob(JOB, manifest, ()))


@pytest.mark.parametrize("how", [{"paired_here": True}, {"memory_bytes": lambda: 2**30}])
@guarded()
async def test_decrypted_units_go_to_a_browser_here_but_to_no_other_device(packs, how) -> None:
    async with rig(packs, only=True, member_keys=[STRANGER, MEMBER]) as there:
        device, here = there.add(FakeTab()), there.add(FakeTab(), **how)
        open_job(there)
        await until(lambda: there.of(ev.JobOpened))
        await there.order()
        await until(lambda: len(there.digests()) == len(INPUTS))
        echoes = {n: sha256(LOCK.unit(n).encrypt("output", x)) for n, x in enumerate(INPUTS)}
        assert there.digests() == echoes
        assert (here.executed, device.tab.started) == (len(INPUTS), [])
        assert "encrypted" in device.declined[JOB]


@guarded()
async def test_a_node_without_a_box_refuses_the_job(packs) -> None:
    async with rig(packs, member_keys=[STRANGER]) as there:
        open_job(there)
        await until(lambda: there.events)
        (refusal,) = there.events
        assert (type(refusal), "encrypted" in refusal.reason) == (ev.JobUnavailable, True)


def test_neither_a_host_nor_a_removed_member_gets_the_secret() -> None:
    member, host, new_host, removed, later = map(peer, "abcde")
    node = closed_node(member, host)
    node.roster.entries[new_host] = MemberEntry(new_host, f"{HOST_NAME}not described yet", True)
    node.roster.entries[removed] = MemberEntry(removed, "", False)
    entries = f"{HOST_PREFIX}{peer_text(host)}/https://a.org", MEMBERS_PREFIX + peer_text(later)
    project = SimpleNamespace(owner=OWNER, addresses=entries)
    node.consent.description = SimpleNamespace(description=project)
    assert secret_holders(node, ALICE) == sorted([OWNER, member, later])


@pytest.mark.parametrize("name", ["lab", with_recovery("lab", OWNER)])
def test_a_member_publishes_nothing_before_it_knows_the_hosts(name) -> None:
    """The second one has an invitation of release 0.7.0, without the members' key."""
    key = bytes(32) if name == "lab" else None
    network = NetworkFile(NetworkParameters(name, closed=True, owner=OWNER), members_key=key)
    driver = SimpleNamespace(node=closed_node(), changed=trio.sleep_forever)
    driver.node.consent.description = None
    submitter = SimpleNamespace(_driver=driver, _network_file=network)
    with pytest.raises(P2pfleetError, match="cannot tell its members from its hosts"):
        trio.run(Submitter._members, submitter, clock=MockClock(autojump_threshold=0))


def test_an_input_is_compressed_before_it_is_encrypted_unless_it_must_keep_its_length() -> None:
    data, cipher = bytes(3_000_000), LOCK.unit(0)
    small, large = (cipher.encrypt("input", data, shrink) for shrink in (True, False))
    assert 100 * len(small) < len(data) < len(large)
    assert cipher.decrypt("input", small) == cipher.decrypt("input", large) == data
    with pytest.raises(Malformed, match="too many"):
        cipher.decrypt("input", small, most_bytes=len(data) - 1)
