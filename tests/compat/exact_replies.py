"""Run ``json_fields.py``, and fail if decoding changes any reply of a node.

``--json`` prints decoded replies, so a type that lacks a field, adds a default or turns a whole
number into a float would change it.
"""

import json
import runpy
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec

from p2pfleet.core.model.notes import Note
from p2pfleet.ports.control import ControlMethod

decode, decoded, changed = ControlMethod.decode, set(), {}


def compared(method: ControlMethod[Any], reply: object) -> Any:
    found = decode(method, reply)
    before, after = (
        json.dumps(msgspec.to_builtins(one, enc_hook=Note.as_json)) for one in (reply, found)
    )
    decoded.add(method.name)
    if before != after:
        changed[method.name] = before, after
    return found


if __name__ == "__main__":
    with patch.object(ControlMethod, "decode", compared):
        runpy.run_path(str(Path(__file__).with_name("json_fields.py")), run_name="__main__")
    assert "status" in decoded
    assert not changed, changed
