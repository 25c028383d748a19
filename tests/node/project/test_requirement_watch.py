"""Test what a stopped volunteer is told, and that a project's words stay text."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.rules.required import Required
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.node.project.description import requirement_watch
from p2pfleet.node.workers.lifetime import _failure
from p2pfleet.system.desktop.notifications import commands
from tests.core.bench import Bench
from tests.core.samples import CAPABILITY, unseal
from tests.support.core.project import NEWER, requiring


def node_under(required):
    known = unseal(requiring(required))
    return Bench(consent=Consent(CAPABILITY, description=known, release="0.6.0")).node


@pytest.fixture
def started(tmp_path, monkeypatch):
    """Run a node's watch for 200 simulated seconds, and return the texts that it tried to show."""

    async def inline(function, *arguments, **_):
        return function(*arguments)

    def start(required, failures=0):
        shown, network = [], NetworkFile(NetworkParameters("birds"))
        config = SimpleNamespace(data_dir=tmp_path, network=network, worker=False, visitors=False)

        def notify(title, body):
            shown.append(body)
            return len(shown) > failures

        async def main():
            with trio.move_on_after(200):
                await requirement_watch.RequirementWatch(config, node_under(required), list).run()

        monkeypatch.setattr(requirement_watch, "notify", notify)
        trio.run(main, clock=MockClock(autojump_threshold=0))
        return shown

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    return start


def test_each_requirement_that_stops_the_node_notifies_once_across_restarts(started):
    later = Required("0.7.0")
    starts = [Required("0.6.0"), NEWER, NEWER, Required("0.6.1"), later, Required(), later]
    assert [len(started(one)) for one in starts] == [0, 1, 0, 0, 1, 0, 1]


def test_a_desktop_that_starts_later_still_gets_it(started):
    assert len(started(NEWER, failures=1)) == 2


def test_a_reason_stays_in_its_quotes_and_brings_no_link(started):
    (body,) = started(Required("1.0.0", "", 'Fix: 0.6.1." Get https://a.example or a.example/x'))
    assert body.startswith("Run 'p2pfleet upgrade'")
    assert body.endswith('The project says: "Fix: 0.6.1.\' Get [link] or [link]"')


def test_no_system_reads_the_text_as_markup_or_script():
    text = r'-u <b> & \074 "$(x)'
    send, bus = commands("title", text, "linux")
    assert send[-3:] == ["--", "title", r'-u &lt;b&gt; &amp; \\074 "$(x)']
    assert r'-u &lt;b&gt; &amp; \074 "$(x)' in bus[bus.index("--") :]
    assert commands("title", text, "darwin") == [[*commands("title", "", "darwin")[0][:-1], text]]
    assert commands(text, text, "win32") == commands("", "", "win32")


def test_a_stopped_worker_ends_once_it_could_hear_of_a_change_and_its_results_are_collected():
    notices = SimpleNamespace(node=node_under(NEWER), refused=str)
    assert _failure(None, notices, late=False, alone=False, collected=True) is None
    assert _failure(None, notices, late=True, alone=False, collected=False) is None
    assert "0.6.1" in str(_failure(None, notices, late=True, alone=False, collected=True))
