"""Operator tests of the ONNX project, each a job of its own on a network of real processes."""

from __future__ import annotations

import json
import platform
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
import pytest

from p2pfleet import Client, Job, P2pfleetError
from p2pfleet.tables.inputs import Array, arrays_from_bundle
from tests.conformance.cases import Case, all_cases, sample
from tests.conformance.expected import REFUSED
from tests.conformance.plain import run_all as run_plainly

# Some of the cases are unsteady on purpose, and publishing them says so.
pytestmark = [pytest.mark.e2e, pytest.mark.filterwarnings("ignore::p2pfleet.JobWarning")]

RESULT = Path(__file__).parents[2] / "bench" / "results" / "onnx_cases.json"
SEED = "2026"
AT_ONCE = 16
PATIENCE_S = 120.0


class Outcome(NamedTuple):
    """``problem`` is empty if the certified outputs are what the suite expects."""

    case: Case
    problem: str


class Chosen(NamedTuple):
    """``cases`` to publish. ``elsewhere``: by name, where plain onnxruntime gives something else on
    this machine than the suite expects; the network cannot be nearer to it."""

    cases: list[Case]
    elsewhere: dict[str, str]


def chosen(count: int) -> Chosen:
    """So many cases that plain onnxruntime runs as expected, and that volunteers may run."""
    possible = tuple(
        case for case in all_cases() if case.travels and not REFUSED.keys() & set(case.op_types)
    )
    found = Chosen([], {})
    drawn = sample(possible, SEED, min(len(possible), count + count // 5 + 10))
    for case, plain in zip(drawn, run_plainly(drawn, 2), strict=True):
        if plain.bundle is None or len(found.cases) == count:
            continue
        difference = deviation(case, arrays_from_bundle(plain.bundle, len(plain.bundle)))
        if difference:
            found.elsewhere[case.name] = difference
        else:
            found.cases.append(case)
    return found


def deviation(case: Case, outputs: Mapping[str, Array]) -> str:
    """How ``outputs`` differ from the expected ones by more than the suite allows; or nothing."""
    for name, expected in case.expected.items():
        found, wanted = outputs[name], np.asarray(expected)
        if (found.dtype, found.shape) != (wanted.dtype, wanted.shape):
            return f"{name}: {found.dtype}{found.shape}, not {wanted.dtype}{wanted.shape}"
        try:
            np.testing.assert_allclose(found, wanted, rtol=case.rtol, atol=case.atol)
        except AssertionError as error:
            return f"{name}: {' '.join(str(error).split())[:160]}"
    return ""


def run(client: Client, cases: list[Case]) -> Iterator[Outcome]:
    """Publish each case as a job, some at a time; what became of it, in their order."""
    with ThreadPoolExecutor(AT_ONCE) as threads:
        yield from threads.map(partial(run_one, client), cases)


def run_one(client: Client, case: Case) -> Outcome:
    try:
        job = client.publish(Job(case.model, [case.feeds], name=case.name[:64]))
    except P2pfleetError as error:
        return Outcome(case, f"refused: {error}")
    try:
        job.wait(PATIENCE_S)
    except TimeoutError:
        progress = job.progress()
        job.cancel()
        return Outcome(case, f"late: {progress}, {progress.reason}")
    (result,) = job.results(final=True)
    if result.state != "settled":
        return Outcome(case, f"{result.state}: {result.reason}")
    return Outcome(case, deviation(case, result.outputs))


@pytest.mark.long
def test_certified_outputs_are_what_onnx_expects() -> None:
    """A sample; ``make long`` runs 200."""
    with Client.local(nodes=3) as client:
        outcomes = list(run(client, chosen(40).cases))
    wrong = {outcome.case.name: outcome.problem for outcome in outcomes if outcome.problem}
    assert len(outcomes) == 40
    assert wrong == {}


@pytest.mark.long
def test_two_hundred_cases_are_certified_as_onnx_expects() -> None:
    cases, elsewhere = chosen(200)
    assert len(cases) == 200
    began, outcomes = time.monotonic(), list[Outcome]()
    with Client.local(nodes=3) as client:
        for number, outcome in enumerate(run(client, cases), 1):
            outcomes.append(outcome)
            seconds = time.monotonic() - began
            print(f"{number} {seconds:.1f} s {outcome.case.name} {outcome.problem}", flush=True)
    wrong = {outcome.case.name: outcome.problem for outcome in outcomes if outcome.problem}
    operators = Counter(operator for case in cases for operator in case.op_types)
    report: dict[str, Any] = {
        "what": "operator tests of the onnx package, each published as a job on 3 volunteers:"
        " certified outputs against the expected ones, within the suite's own tolerance",
        "machine": f"{psutil.cpu_count()} cores, {platform.machine()}, {platform.system()}",
        "onnxruntime": version("onnxruntime"),
        "onnx": version("onnx"),
        "date": time.strftime("%Y-%m-%d"),
        "seconds": round(time.monotonic() - began, 1),
        "jobs": len(outcomes),
        "as_expected": len(outcomes) - len(wrong),
        "operators": len(operators),
        "wrong": wrong,
        "left_out_for_plain_onnxruntime_differs_too": elsewhere,
    }
    RESULT.write_text(json.dumps(report, indent=1) + "\n")
    print(json.dumps(report, indent=1))
    assert wrong == {}
