"""A task's options are the same in its class, its command and both clients."""

import inspect
import re
from contextlib import suppress
from dataclasses import fields

import click
import pytest
from click.testing import CliRunner

from p2pfleet import Client, P2pfleetError, TrioClient
from p2pfleet.cli.main import cli
from p2pfleet.core.errors import for_caller
from p2pfleet.tasks.medium import PICTURES, SOUNDS, TEXTS
from p2pfleet.tasks.task import task_class
from tests.docs.reference import COMMAND_ONLY
from tests.support.jobs.task_inputs import tasks_of_the_package

KINDS = sorted(tasks_of_the_package())
OF_EVERY_METHOD = {"sheet", "header", "limit", "install_converter", "progress", "on_bound"}
OF_EVERY_METHOD |= {"output", "as_frame"}
NO_FIELD = {"generate": {"precision", "gpu"}, "transcribe": {"subtitles_dir"}}


def defaults(kind):
    return {field.name: field.default for field in fields(task_class(kind)) if field.init}


def command(kind):
    return cli.get_command(click.Context(cli), kind)


def parsed(kind, *words):
    return command(kind).make_context(kind, ["model", "input", *words]).params


def headings(*words):
    """Return the heading under which a help page lists each flag."""
    result = CliRunner().invoke(cli, words)
    assert result.exit_code == 0
    sections = re.findall(r"(?m)^(\w[\w ]*):\n((?: .*\n)+)", result.stdout)
    flags = re.compile(r"(?m)^  (?!--help )(--\S+)")
    return {flag: title for title, text in sections for flag in flags.findall(text)}


@pytest.mark.parametrize("client", [Client, TrioClient])
@pytest.mark.parametrize("kind", KINDS)
def test_a_method_takes_and_documents_exactly_the_options_of_its_task(client, kind):
    method = getattr(client, kind)
    _, *arguments = inspect.signature(method).parameters.values()
    keywords = {one.name: one.default for one in arguments if one.kind is one.KEYWORD_ONLY}
    shared = OF_EVERY_METHOD - ({"output", "as_frame"} if "output" in defaults(kind) else set())
    for name in shared | NO_FIELD.get(kind, set()):
        del keywords[name]
    assert keywords == {name: x for name, x in defaults(kind).items() if name not in COMMAND_ONLY}
    documented = re.findall(r"(?m)^    \**([a-z_]+):", inspect.getdoc(method))
    assert documented == [one.name for one in arguments]
    assert inspect.iscoroutinefunction(method) == (client is TrioClient)


@pytest.mark.parametrize("kind", KINDS)
def test_a_command_has_the_options_and_defaults_of_its_task(kind):
    assert defaults(kind).items() <= parsed(kind).items()


@pytest.mark.parametrize(
    ("words", "name", "value"),
    [
        ("generate --no-hint", "hint", False),
        ("generate --think", "think", True),
        ("generate --no-think", "think", False),
        ("generate --raw", "raw", True),
        ("generate --stop a --stop b", "stop", ("a", "b")),
        ("generate --schema a.json", "schema", "a.json"),
        ("generate --top-p 1", "top_p", 1.0),
        ("transcribe --no-vad", "vad", False),
        ("embed --rate 8000", "rate", 8000),
        ("embed", "overlap", 0.0),
    ],
)
def test_a_flag_gives_the_value_whose_text_finds_an_interrupted_job(words, name, value):
    assert repr(parsed(*words.split())[name]) == repr(value)


@pytest.mark.parametrize(
    ("medium", "accepted"),
    [
        (TEXTS, ["chunk", "fast_decode", "pixel_range"]),
        (PICTURES, ["fast_decode", "pixel_range"]),
        (SOUNDS, ["fast_decode", "window"]),
    ],
)
def test_a_medium_refuses_the_options_of_another(medium, accepted):
    given, found = {"chunk": True, "fast_decode": True, "pixel_range": "each", "window": 1}, []
    for name, value in given.items():
        with for_caller(keywords=True), suppress(P2pfleetError):
            medium.check_options("model", task_class("embed")(**{name: value}))
            found.append(name)
    assert found == accepted


@pytest.mark.parametrize("kind", KINDS)
def test_help_shows_the_main_options_and_help_all_shows_every_one(kind):
    brief, whole = headings(kind, "--help"), headings(kind, "--help-all")
    assert (brief["--quorum"], brief["--own-cores"]) == ("Checking", "Where to run")
    assert "--shards" not in headings(kind, "--help")
    options = [one for one in command(kind).params if isinstance(one, click.Option)]
    assert set(whole) == {one.opts[0] for one in options}
    declared = task_class(kind).declared()
    shown = {one.name: brief[one.opts[0]] for one in options if one.name in declared}
    assert shown == {name: one.group for name, one in declared.items()}


@pytest.mark.parametrize("words", [("submit", "--help"), *((kind, "--help-all") for kind in KINDS)])
def test_every_option_of_a_job_has_a_heading(words):
    rest = {flag for flag, title in headings(*words).items() if title == "Other options"}
    assert rest - {"--verbose", "--help-all"} == {"--json", "--debug"}
