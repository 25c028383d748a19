"""Turn a malformed item into a failure of that item (``protocol/results.md``)."""

from collections.abc import Sequence
from math import prod
from typing import cast

from p2pfleet.core.errors import Malformed
from p2pfleet.core.wire.batches import Item, failure
from p2pfleet.evidence.item_numbers import NOT_A_BATCH, Batching
from p2pfleet.ports.sandbox import TensorSpec
from p2pfleet.runtime.crypto.private_jobs import UnitCipher
from p2pfleet.sandbox.inside.bundle import BadBundle, BundleReader, Entry
from p2pfleet.tables.outputs.misfits import MALFORMED

Expected = tuple[TensorSpec, ...]
"""The outputs of a job's items. An empty shape allows any, and no outputs at all allow any."""

# A tensor without elements takes no bytes, whatever its other axes claim.
_EMPTY_ROWS_MAX, _EMPTY_SIZE_MAX = 2**24, 2**48


def opened_items(
    output: bytes, cipher: UnitCipher | None, batching: Batching, unit: int
) -> list[Item]:
    """Decrypt a unit's output, if the job is private, and split it into its items."""
    try:
        data = output if cipher is None else cipher.decrypt("output", output)
    except Malformed:
        reason = NOT_A_BATCH if batching.size else failure(MALFORMED, "it cannot be decrypted")
        return [reason] * len(batching.span(unit))
    return batching.split(unit, data)


def screened(items: Sequence[Item], expected: Expected) -> list[Item]:
    """Return ``items`` with a reason of failure in place of each malformed bundle."""
    reader = BundleReader()
    if set(map(type, items)) == {bytes}:
        bundles = cast("Sequence[bytes]", items)
        if not _fault(bundles[0], reader, expected) and reader.all_alike(bundles):
            return list(items)
    return [one if isinstance(one, str) else _fault(one, reader, expected) or one for one in items]


def fits(shape: Sequence[int], declared: Sequence[int | None]) -> bool:
    """Return whether a tensor can have ``shape`` if the model declares that of ``declared``."""
    if len(shape) == len(declared):
        return all(want in (None, have) for have, want in zip(shape, declared, strict=True))
    # A model that squeezes its output drops the free axes whose length is 1.
    squeezed = len(shape) < len(declared) and None in declared
    return not declared or (squeezed and set(declared) - {None, 1} <= set(shape))


def _fault(bundle: bytes, reader: BundleReader, expected: Expected) -> str:
    """Return why a bundle is malformed; empty if it is not."""
    try:
        misfit = _misfit(reader.read(memoryview(bundle)), expected)
    except BadBundle:
        misfit = "it is not a bundle of tensors"
    return misfit and failure(MALFORMED, misfit)


def _misfit(entries: Sequence[Entry], expected: Expected) -> str:
    for _, _, shape, _, _ in entries:
        if 0 in shape and (
            shape[0] > _EMPTY_ROWS_MAX or prod(filter(None, shape)) > _EMPTY_SIZE_MAX
        ):
            return "an empty tensor has an impossible shape"
    if not expected:
        return ""
    if [(one.name, one.dtype) for one in entries] != [(one.name, one.dtype) for one in expected]:
        return "its names or types are not those of the model's outputs"
    for entry, spec in zip(entries, expected, strict=True):
        if not fits(entry.shape, spec.shape):
            declared = ", ".join("?" if axis is None else str(axis) for axis in spec.shape)
            return f"{spec.name!r} has the shape {list(entry.shape)} instead of [{declared}]"
    return ""
