"""Render a chat template in Jinja's sandbox. ``chat_template`` runs this file as a program.

The sandbox limits what a template can reach, and this process's limits what it can use. Standard
input has a JSON line of settings and then one for each conversation. Standard output has a JSON
line for each conversation: its text, or ``{"error": ...}``. ``{"fatal": ...}`` ends it.
"""

import json
import re
import sys
from datetime import datetime
from typing import Any, NoReturn

from jinja2 import Template, TemplateError
from jinja2.exceptions import SecurityError
from jinja2.sandbox import ImmutableSandboxedEnvironment

from p2pfleet.system.processes import limit_self

# A tag of transformers that marks text for training and adds none.
_MARK = re.compile(r"(\{%[-+]?\s*)(end)?generation(\s*[-+]?%\})")


class _TooLong(Exception):
    pass


def _refuse(message: object) -> NoReturn:
    raise TemplateError(str(message))


def _to_json(value: object, ensure_ascii: bool = False, **options: Any) -> str:
    return json.dumps(value, ensure_ascii=ensure_ascii, **options)


def _compile(source: str, now: datetime) -> Template:
    """Compile with the settings and functions that templates written for transformers expect."""
    environment = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"]
    )
    environment.filters["tojson"] = _to_json
    environment.globals.update(raise_exception=_refuse, strftime_now=now.strftime)
    plain = _MARK.sub(lambda tag: f"{tag[1]}{'endif' if tag[2] else 'if true'}{tag[3]}", source)
    return environment.from_string(plain)


def _render(template: Template, values: dict[str, Any], room: int) -> str | dict[str, str]:
    pieces = []
    try:
        for piece in template.generate(values):
            room -= len(piece)
            if room < 0:
                raise _TooLong("it writes far more text than the messages have")
            pieces.append(piece)
    except _TooLong, SecurityError, MemoryError:
        raise
    except Exception as error:  # a template can raise whatever its operators do
        return {"error": f"{error!s:.200}"}
    return "".join(pieces)


def _answer(value: object) -> None:
    sys.stdout.write(f"{json.dumps(value)}\n")


def main() -> None:
    """Answer standard input on standard output."""
    settings = json.loads(sys.stdin.readline())
    limit_self(settings["memory_bytes"], settings["cpu_s"])
    try:
        template = _compile(settings["template"], datetime.fromisoformat(settings["now"]))
        for line in sys.stdin:
            messages, own = json.loads(line)
            new_turn = messages[-1]["role"] != "assistant"
            values = {**own, **settings["values"], "messages": messages}
            values["add_generation_prompt"] = new_turn
            _answer(_render(template, values, 2 * len(line) + settings["characters"]))
    except Exception as error:
        reason = "it needs too much memory" if isinstance(error, MemoryError) else str(error)
        _answer({"fatal": reason[:200]})


if __name__ == "__main__":
    main()
