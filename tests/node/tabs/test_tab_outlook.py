"""Test the notices of a visitor's idle tab, and the download that pressing Start agrees to."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.model.job import Effort, Limits
from p2pfleet.core.model.permission import Permission
from p2pfleet.core.rules.tabs import GENERATES, PRIVATE, UNCHECKED
from p2pfleet.core.wire import messages as ms
from p2pfleet.node.tabs import outlook
from tests.core.bench import Bench
from tests.core.samples import ALICE, PAULA, manifest, received, seal
from tests.support.core.gateway import ROOMY, TABS
from tests.support.core.project import FIRST, meet

MIB = 2**20


class Gateway:
    def __init__(self, download_mb=500):
        self.bench, self.tables = Bench(ALICE, slots=0), {}
        meet(self.bench, PAULA)
        self.state(download_mb)
        self.bench.tell(ev.VisitorReady(TABS[0], **ROOMY))
        self.outlook = outlook.Outlook(self.bench.node, self.judge)

    async def judge(self, terms):
        return self.tables[terms.name]

    def state(self, download_mb):
        project = replace(FIRST.description, download_mb=download_mb, publishers=(PAULA,))
        self.bench.node.consent.description = replace(FIRST, description=project)

    def publish(self, table="", **terms):
        name = f"job {len(self.tables)}"
        self.tables[name] = table
        terms = {"limits": Limits(2**30, 1000, 1000), **terms}
        sealed = seal(replace(manifest(), name=name, **terms))
        self.bench.tell(received(PAULA, sealed))
        return ms.job_id(sealed)

    def check(self, job, verdict):
        self.bench.tell(ev.JobOpened(job))
        self.bench.wait(200)
        self.bench.tell(ev.TabsAdmitted(job, verdict))

    def notice(self, download_mb=500):
        trio.run(self.outlook.refresh, self.bench.now)
        tab = SimpleNamespace(memory_bytes=2**30, download_bytes=download_mb * MIB)
        return self.outlook.notice(TABS[0], tab)

    def download_mb(self):
        self.notice()
        return self.outlook.download_bytes() / MIB


def test_a_tab_follows_a_job_from_its_arrival_through_a_failed_check():
    gateway = Gateway()
    assert gateway.notice() == outlook.NO_JOB
    job = gateway.publish(table=None)
    assert gateway.notice() == outlook.FETCHING
    gateway.tables["job 0"] = ""
    assert gateway.notice() == outlook.FETCHING
    gateway.check(job, UNCHECKED)
    assert (gateway.notice(), gateway.outlook.no_job_suits) == (outlook.RETRYING, False)
    gateway.check(job, "")
    assert gateway.notice() == outlook.TAKEN


@pytest.mark.parametrize(
    ("terms", "words", "for_all"),
    [
        ({"table": GENERATES}, "Only the installed program", True),
        ({"effort": Effort(budget=9)}, "budget", True),
        ({"limits": Limits(1536 * MIB, 1000, 1000)}, "needs 1,536 MiB of memory", False),
        ({"model_bytes": 600 * MIB}, "600 MiB, more than you agreed to download. Reload", False),
    ],
)
def test_a_tab_says_why_no_job_suits_it_until_one_does(terms, words, for_all):
    gateway = Gateway()
    gateway.publish(**terms)
    text, state = gateway.notice()
    assert (words in text, state) == (True, "No open job suits this tab")
    assert gateway.outlook.no_job_suits == for_all
    gateway.check(gateway.publish(), "")
    assert (gateway.notice(), gateway.outlook.no_job_suits) == (outlook.TAKEN, False)


def test_a_paused_gateway_says_so_without_its_cause():
    gateway = Gateway()
    gateway.bench.tell(ev.PermissionChanged(Permission("pause", False, reason="the car leaves")))
    gateway.publish()
    text = gateway.notice().text
    assert ("no new work" in text, "car" in text) == (True, False)


def test_nothing_is_told_of_a_job_that_is_private_or_may_be():
    gateway = Gateway()
    gateway.publish(table=None, model_bytes=777 * MIB)
    assert (gateway.notice(), gateway.download_mb()) == (outlook.FETCHING, 500)
    gateway.tables["job 0"] = PRIVATE
    assert (gateway.notice(), gateway.download_mb()) == (outlook.NO_JOB, 500)
    assert not gateway.outlook.no_job_suits


def test_start_agrees_to_what_the_project_states_or_to_a_larger_job_for_tabs():
    gateway = Gateway()
    for stated, agreed in ((500, 500), (40, 40), (0, 100), (200, 200)):
        gateway.state(stated)
        assert gateway.download_mb() == agreed
    gateway.publish(table=GENERATES, model_bytes=900 * MIB)
    gateway.publish(model_bytes=152 * 10**6)
    assert gateway.download_mb() == 200
    gateway.publish(model_bytes=300 * MIB + 1)
    assert gateway.download_mb() == 301
