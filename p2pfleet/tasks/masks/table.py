"""Build a mask's table: an automaton over classes of tokens that behave alike in every state."""

import subprocess
import sys
from collections.abc import Collection, Sequence
from functools import lru_cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.extras import require
from p2pfleet.sandbox.inside.generation.mask_format import MASKS_BYTES_MAX
from p2pfleet.system.processes import run_helper
from p2pfleet.tables.inputs import Array

SMALLER = "Lower or remove maxLength and maxItems, simplify patterns, or give every value a type."
STATES_MAX = 30_000
CLASSES_MAX = 60_000
CPU_S, WALL_S = 10, 120
MEMORY_BYTES = 2**30
NO_TEXT, NO_MOVE, END = range(3)
"""The classes of special tokens, of text that never fits, and of the end tokens."""


class Table(NamedTuple):
    """The class of each token, and by state and class the next state or -1."""

    classes: Array
    moves: Array


def too_large(why: str) -> P2pfleetError:
    """Return the error for a schema beyond a limit."""
    return usage_error(f"the schema is too large to enforce: {why}.", SMALLER)


@lru_cache(1)  # a schema is checked before the model is fetched, and compiled after
def byte_automaton(regex: str) -> Array:
    """Return the output of ``determinize``. Raises :class:`P2pfleetError`."""
    require("outlines_core", "a schema")
    program = Path(__file__).with_name("determinize.py")
    command = [sys.executable, "-P", str(program), *map(str, (MEMORY_BYTES, CPU_S, STATES_MAX))]
    try:
        done = run_helper(command, regex.encode(), WALL_S)
    except subprocess.TimeoutExpired:
        raise too_large(f"compiling it takes more than {WALL_S} s") from None
    if done.returncode and not done.stderr:  # the system ended it
        raise too_large(f"compiling it takes more than {CPU_S} s of CPU time")
    if done.returncode:
        lines = done.stderr.decode(errors="replace").splitlines()
        said = [line for line in lines if not line.startswith("note:")][-1:]
        raise too_large(f"the compiler failed ({''.join(said):.200})")
    if not done.stdout:
        raise too_large(f"it has more than {STATES_MAX:,} states")
    return np.frombuffer(done.stdout, "<i2").reshape(-1, 256)


def token_table(by_byte: Array, spellings: Sequence[bytes], ends: Collection[int]) -> Table:
    """Return the table in which tokens spell a match and an end token follows."""
    count = len(by_byte)
    # The extra last state stands for "no move", so that an index of -1 stays there.
    steps = np.full((256, count + 1), -1, np.int16)
    steps[1:, :count] = by_byte.T[1:]
    first_alike: dict[bytes, int] = {}
    alike = bytes(first_alike.setdefault(step.tobytes(), byte) for byte, step in enumerate(steps))
    # A text's effect is the state that it leads to from each state. Few of them are distinct.
    effects = [steps[0].tobytes(), np.append(np.arange(count), -1).astype(np.int16).tobytes()]
    numbers = {effect: number for number, effect in enumerate(effects)}
    after: dict[int, int] = {}

    def extended(number: int, byte: int) -> int:
        effect = steps[byte][np.frombuffer(effects[number], np.int16)].tobytes()
        if numbers.setdefault(effect, len(effects)) == len(effects):
            effects.append(effect)
            if len(effects) > min(CLASSES_MAX, 2 * MASKS_BYTES_MAX // len(effect)):
                raise too_large(f"its table exceeds {MASKS_BYTES_MAX // 2**20} MiB")
        return numbers[effect]

    used, classes = {-1: NO_TEXT, 0: NO_MOVE, -2: END}, []
    for spelling in spellings:
        number = 1 if spelling else -1
        for byte in spelling.translate(alike):
            if (key := number << 8 | byte) not in after:
                after[key] = extended(number, byte)
            if not (number := after[key]):
                break
        classes.append(used.setdefault(number, len(used)))
    moves = np.stack([np.frombuffer(effects[max(0, one)], np.int16) for one in used], axis=1)
    moves[[*np.flatnonzero(by_byte[:, 0] >= 0), count], END] = count
    found = np.array(classes + [NO_TEXT] * (max(ends) + 1 - len(classes)), np.uint16)
    found[list(ends)] = END
    moves[:, np.bincount(found, minlength=len(used)) == 0] = -1
    return Table(found, _without_dead_ends(moves))


def _without_dead_ends(moves: Array) -> Array:
    """Forbid the moves to states from which no tokens lead to the last one."""
    sources: list[list[int]] = [[] for _ in moves]
    for state, row in enumerate(moves):
        for target in set(row[row >= 0].tolist()):
            sources[target].append(state)
    live, todo = np.zeros(len(moves) + 1, bool), [len(moves) - 1]
    while todo:
        if not live[state := todo.pop()]:
            live[state] = True
            todo += sources[state]
    if not live[0]:
        raise usage_error(
            "the model's tokenizer cannot spell any answer that fits the schema.",
            "Use other names and values, or another model.",
        )
    for row in moves:
        row[~live[row]] = -1
    return moves


def longest_answer(table: Table, forced: Array) -> int | None:
    """Return the most tokens that the table allows, with the end token; ``None`` if unbounded."""
    targets = {state: set(row[row >= 0].tolist()) for state, row in enumerate(table.moves[:-1])}
    for state in np.flatnonzero(forced >= 0).tolist():
        targets[state] = {int(table.moves[state, table.classes[forced[state]]])}
    most: dict[int, int] = {}
    try:
        for state in TopologicalSorter(targets).static_order():
            most[state] = max((most[one] + 1 for one in targets.get(state, ())), default=0)
    except CycleError:
        return None
    return most[0]


def after_reasoning(table: Table, closing: Sequence[int]) -> Table:
    """Return ``table`` preceded by any text that ends with the tokens ``closing``."""
    closing, size = list(closing), len(closing)
    own = sorted(set(closing))
    classes, width = table.classes.copy(), table.moves.shape[1]
    later = np.hstack([table.moves, table.moves[:, classes[own]]])
    later[later >= 0] += size
    free = np.zeros((size, later.shape[1]), np.int16)
    free[:, [NO_TEXT, END]] = -1
    for column, token in enumerate(own, width):
        classes[token] = column
        for state in range(size):  # the number of closing tokens with which the text ends
            text = [*closing[:state], token]
            matched = (n for n in range(state + 1, 0, -1) if text[-n:] == closing[:n])
            free[state, column] = next(matched, 0)
    return Table(classes, np.vstack([free, later]))
