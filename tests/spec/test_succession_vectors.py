"""A node judges key changes as the vectors of ``succession.md`` say."""

from __future__ import annotations

import pytest

from p2pfleet.core import events as ev
from p2pfleet.core.inbound import message_event
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.network import NetworkParameters, network_terms
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.runtime.crypto.signing import open_sealed
from tests.core.samples import BOB, CAPABILITY
from tests.support.vectors import Case, cases, kind_of, read


@pytest.mark.parametrize("case", cases("succession"))
def test_key_changes_are_judged(case: Case) -> None:
    owner = PeerId(bytes.fromhex(case["network"]["owner"]))
    terms = network_terms(NetworkParameters(**case["network"] | {"owner": owner}))
    consent = Consent(CAPABILITY, owner=owner)
    for encoding in filter(None, (case["held"], case["offered"])):
        event = message_event(BOB, read("message", bytes.fromhex(encoding)), open_sealed)
        assert isinstance(event, ev.DescriptionReceived)
        verdict = consent.describe(event.description, terms.id, terms.recovery)
    assert kind_of(verdict) == case["verdict"].split()[0]
    assert (consent.description and consent.description.sealed.hash.hex()) == case["description"]
    assert [one.sealed.hash.hex() for one in consent.changes] == case["changes"]
