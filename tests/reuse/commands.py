"""Run commands in this process, so that they see a test's patches."""

import json
from contextvars import Context

from click.testing import CliRunner

from p2pfleet.cli.main import cli


def invoke(*arguments):
    return Context().run(CliRunner().invoke, cli, list(map(str, arguments)), catch_exceptions=False)


def command(*arguments, code=0):
    """Return a command's JSON document, with what it printed besides as ``said``."""
    done = invoke(*arguments, "--json")
    assert done.exit_code == code, done.output
    found = json.loads(done.stdout)
    return found | {"said": done.stderr} if isinstance(found, dict) else found
