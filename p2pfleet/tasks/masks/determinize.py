"""Compile a regular expression into an automaton over bytes. ``table`` runs this as a program.

An expression can need exponential time and memory, and the library cannot be interrupted.
Standard input has the expression. Standard output has 256 little-endian int16 for each state, from
the first: the next state or -1. Byte 0, which JSON never has, leads on where a match is complete.
"""

import struct
import sys

from outlines_core import Index, Vocabulary

from p2pfleet.system.processes import limit_self


def main(memory_bytes: int, cpu_s: int, most_states: int) -> None:
    """Answer standard input on standard output, or with nothing if there are too many states."""
    limit_self(memory_bytes, cpu_s)
    # Without the final byte, the library would stop at "1" and never accept "10". It also builds
    # an automaton that searches a text, which is huge unless a match starts with a byte of its own.
    regex = f"\\x01(?:{sys.stdin.buffer.read().decode()})\\x00"
    index = Index(regex, Vocabulary(256, {bytes([byte]): [byte] for byte in range(256)}))
    moves = index.get_transitions()
    states = [moves[index.get_initial_state()][1]]
    if len(moves) > most_states:
        return
    numbers = {states[0]: 0}
    for state in states:
        row = [-1] * 256
        for byte, target in sorted(moves.get(state, {}).items()):
            if target not in numbers:
                numbers[target] = len(states)
                states.append(target)
            if byte < 256:
                row[byte] = numbers[target]
        sys.stdout.buffer.write(struct.pack("<256h", *row))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
