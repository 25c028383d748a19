"""Shape inference that follows the ONNX specification, independently of any library.

Only common operators have rules. Others get the broadcast shape of their inputs, which is correct
for elementwise operators.
"""

from __future__ import annotations

from .call import Call, Rule
from .compute_ops import COMPUTED, element_by_element
from .contrib_ops import CONTRIB
from .guess import NOTHING, Guess
from .layout_ops import MOVED

_RULES: dict[str, Rule] = {**COMPUTED, **MOVED, **CONTRIB}


def outputs_of(call: Call) -> list[Guess]:
    """What is known of an operator's outputs; at least one of them."""
    rule = _RULES.get(call.op, element_by_element)
    try:
        return rule(call) or [NOTHING]
    except (ArithmeticError, LookupError, TypeError, ValueError, StopIteration):
        return [NOTHING]  # the model contradicts itself there, or leaves it to the values
