"""Apply a model's chat template, which is a stranger's program, in a process with limits."""

import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from p2pfleet.core.errors import P2pfleetError, option, usage_error
from p2pfleet.models import ModelSource
from p2pfleet.system.processes import run_helper
from p2pfleet.tasks.medium import CHUNK_TEXTS
from p2pfleet.tasks.model_config import ADVICE, interpreting, read_json
from p2pfleet.tasks.sources import BadItem

CPU_S, WALL_S, MEMORY_BYTES = 10, 120, 2**29
"""The limits of one process. It gets ``CPU_S`` for each ``CHUNK_TEXTS`` conversations."""
ADDED_CHARACTERS = 100_000
"""What a template may write beyond twice the conversation."""

Messages = list[dict[str, str]]


class Conversation(NamedTuple):
    """Messages, and further variables for the template."""

    messages: Messages
    values: Mapping[str, Any]


class ChatTemplate:
    """The Jinja ``source`` of the model ``name``. ``values`` are its special tokens by name.

    Attributes:
        now: The local time that the template gets, in ISO format. It is the same for all prompts.
    """

    def __init__(self, name: str, source: str, values: Mapping[str, str]) -> None:
        self._name, self.source = name, source
        self.now = datetime.now().astimezone().isoformat()
        self._settings = {
            "template": source,
            "values": {**values, "tools": None, "documents": None},
            "memory_bytes": MEMORY_BYTES,
            "characters": ADDED_CHARACTERS,
        }

    def render(self, conversations: Sequence[Conversation]) -> list[str | BadItem]:
        """Return each conversation as the model reads it, or why the template refuses it.

        The text opens a turn of the assistant, unless the last message is the assistant's.

        Raises:
            P2pfleetError: The template is invalid, leaves the sandbox or exceeds a limit.
        """
        if not conversations:
            return []
        cpu_s = CPU_S * -(-len(conversations) // CHUNK_TEXTS)
        settings = {**self._settings, "cpu_s": cpu_s, "now": self.now}
        lines = "".join(f"{json.dumps(one)}\n" for one in (settings, *conversations))
        command = [sys.executable, "-P", str(Path(__file__).with_name("render.py"))]
        try:
            done = run_helper(command, lines.encode(), WALL_S)
        except subprocess.TimeoutExpired:
            raise self._unusable(f"it does not finish in {WALL_S} s") from None
        except OSError as error:
            raise self._unusable(f"Python cannot be started: {error}") from error
        if done.returncode and not done.stderr:  # the system ended it
            raise self._unusable(f"it exceeds {cpu_s} s of CPU time or its memory limit")
        if done.returncode:
            raise self._unusable(done.stderr.decode(errors="replace").strip().rpartition("\n")[2])
        found: list[str | BadItem] = []
        for answer in map(json.loads, done.stdout.splitlines()):
            if isinstance(answer, str):
                found.append(answer)
            elif "fatal" in answer:
                raise self._unusable(answer["fatal"])
            else:
                found.append(BadItem(f"the chat template refuses it: {_shown(answer['error'])}"))
        return found

    def _unusable(self, reason: str) -> P2pfleetError:
        return usage_error(
            f"the chat template of {self._name} cannot be used: {_shown(reason).rstrip('.')}.",
            f"Use another model, or format the prompts yourself and give {option('raw', True)}.",
        )


def read_template(model: ModelSource, settings: Mapping[str, Any]) -> ChatTemplate | None:
    """Return the model's template, if it has one. ``settings`` is its tokenizer_config.json."""
    with interpreting(model, "tokenizer_config.json"):
        source = settings.get("chat_template")
        if path := model.file("chat_template.jinja"):
            try:
                source = path.read_text("utf-8-sig")
            except (OSError, UnicodeError) as error:
                raise usage_error(f"{path} cannot be read: {error}.", ADVICE) from error
        elif isinstance(source, list):
            source = {one["name"]: one["template"] for one in source}["default"]
        if not source:
            return None
    return ChatTemplate(model.name, source, named_tokens(model, settings))


def named_tokens(model: ModelSource, settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the tokens such as ``eos_token``. ``settings`` is the tokenizer_config.json."""
    with interpreting(model, "tokenizer_config.json"):
        named = {**read_json(model, "special_tokens_map.json"), **settings}
        return {
            name: token["content"] if isinstance(token, dict) else token
            for name, token in named.items()
            if name.endswith("_token") and isinstance(token, str | dict)
        }


def _shown(text: str) -> str:
    return "".join(char if char.isprintable() else " " for char in text)
