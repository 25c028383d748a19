"""One request behind the command line and the Python API."""

import math

import click
import msgspec
import pytest

from p2pfleet.cli.jobs.submit import submit
from p2pfleet.cli.jobs.term_options import parse_tolerances
from p2pfleet.core.errors import ExitCode, P2pfleetError, for_caller, option
from p2pfleet.core.model.comparison import OutputTolerance
from p2pfleet.publishing.node.submit.fingerprint import Fingerprint
from p2pfleet.publishing.records.keywords import request_from
from p2pfleet.publishing.records.request import TERMS, SubmitRequest

BOUNDED = [term for term in TERMS.values() if term.low is not None]


def refusal(call, *arguments, **keywords):
    with pytest.raises(P2pfleetError) as caught:
        call(*arguments, **keywords)
    assert caught.value.code is ExitCode.USAGE
    return str(caught.value)


def test_every_term_is_an_option_of_submit():
    options = {one.name: one.opts for one in submit.params if isinstance(one, click.Option)}
    assert TERMS.keys() - options.keys() == {"resume"}
    assert (options["window_s"], options["cpu_s"]) == (["--window"], ["--cpu-s"])


@pytest.mark.parametrize("term", BOUNDED, ids=lambda term: term.keyword)
def test_a_bound_holds_for_python_and_for_the_control_socket(term):
    outside = [term.low - 1, term.high + 1, *[term.low] * term.above, *[term.high] * term.below]
    for value in outside + [math.nan, math.inf] * (term.type is float):
        assert "out of range" in refusal(request_from, {term.keyword: value})
        assert "out of range" in refusal(SubmitRequest.from_flat, {term.keyword: value})


def test_python_values_reach_the_node_as_they_are():
    tolerance = {"a=1,2": (1e-6, 1e-4)}
    request = request_from({"tolerance": tolerance}, columns=["width, cm", "height"])
    arrived = SubmitRequest.from_flat(msgspec.json.decode(msgspec.json.encode(request.params())))
    assert arrived.reading.columns == ("width, cm", "height")
    assert arrived.checking.tolerances == (OutputTolerance("a=1,2", 10**6, 10**5),)


def test_both_spellings_of_a_request_have_one_fingerprint():
    typed = request_from({"tolerance": parse_tolerances(["y=1e-6,0.0001"])}, columns="a,b")
    passed = request_from({"tolerance": {"y": (1e-6, 1e-4)}}, columns=["a", "b"])
    assert Fingerprint().of(typed, b"model") == Fingerprint().of(passed, b"model")


@pytest.mark.parametrize("pair", [(-1e-6, 0), (math.nan, 0), (0, math.inf), (2e-3, 0), (1e-13, 0)])
def test_a_tolerance_that_the_manifest_cannot_state_is_refused(pair):
    assert "cannot be the tolerance" in refusal(request_from, {"tolerance": {"y": pair}})


def test_an_output_has_one_tolerance():
    assert "twice" in refusal(parse_tolerances, ["y=0,0", "y=0,1e-3"])


def test_terms_that_are_not_given_are_not_sent():
    assert request_from(dict.fromkeys(TERMS) | {"memory_mb": 768}).params() == {"memory_mb": 768}


def test_a_message_names_options_as_the_caller_writes_them():
    def spelled():
        return option("window_s"), option("split", "0:50"), option("private", True)

    assert spelled() == ("--window", "--split 0:50", "--private")
    with for_caller(keywords=True):
        assert spelled() == ("window_s", "split='0:50'", "private=True")
        told = refusal(SubmitRequest().changed, purpose="--quorum\n")
    assert "'--quorum\\n'" in told, "the user's own text stays as it is"
