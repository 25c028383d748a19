"""Open array files: ``.npz``, ``.npy`` and ``.safetensors``.

A file may be corrupt, contain pickles or be a decompression bomb, so numpy's loader is not used.
Each header is checked against the file size and the model's signature before memory is allocated,
and only the requested rows of numeric data are read.
"""

import os
import zipfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial
from pathlib import Path
from typing import IO, BinaryIO

from numpy.lib import format as npy

from p2pfleet.core.wire.tensors import MAX_TENSORS
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.tables.inputs.bundles import check_names
from p2pfleet.tables.inputs.formats.opening import ARROW_MAGIC, PARQUET_MAGIC, is_table
from p2pfleet.tables.inputs.reading import (
    Refused,
    StoredArray,
    check_shape,
    explained,
    in_memory,
    naming,
    open_regular,
    stored_array,
)
from p2pfleet.tables.inputs.safetensors_file import looks_like_safetensors, open_safetensors

MAX_INPUT_BYTES = 4 * 2**30

_NPY_MAGIC = b"\x93NUMPY"
_ZIP_MAGICS = (b"PK\x03\x04", b"PK\x05\x06")
_START_BYTES = 9
# No deflate stream unpacks to more than 1,032 times itself.
_DEFLATE_MOST = 1_032
_ENCRYPTED = 0x1
_SAVE_ADVICE = "Write inputs with np.savez('inputs.npz', name=array)."


def holds_table(path: Path) -> bool:
    """Tell a table from an array file, by its first bytes and then by its suffix."""
    with open_regular(path) as stream:
        start = stream.read(_START_BYTES)
    if start.startswith(_NPY_MAGIC) or looks_like_safetensors(start):
        return False
    return start.startswith((PARQUET_MAGIC, ARROW_MAGIC)) or is_table(path)


@contextmanager
def open_input_file(path: Path, signature: ModelSignature) -> Iterator[dict[str, StoredArray]]:
    """Yield the arrays of a file by input name, to be read inside the block.

    The first bytes decide the format. The names must be the model's inputs; a ``.npy`` file has
    none, so the model must have one input. ``bundle_from_arrays`` checks types and shapes later.
    Every refusal, also inside the block, is raised as a :class:`P2pfleetError` that names the file.
    """
    with open_regular(path) as stream, ExitStack() as opened, naming(path):
        with explained():
            arrays = _open(stream, os.fstat(stream.fileno()).st_size, signature, opened)
        yield arrays


@contextmanager
def open_saved_arrays(path: Path) -> Iterator[dict[str, StoredArray]]:
    """Yield the arrays of a results file, which may hold text. Raises :class:`Refused`."""
    with open_regular(path) as stream, ExitStack() as opened:
        size, start = os.fstat(stream.fileno()).st_size, stream.read(_START_BYTES)
        stream.seek(0)
        if looks_like_safetensors(start):
            yield open_safetensors(stream, size)
        else:
            yield _open_members(opened.enter_context(zipfile.ZipFile(stream)), size, None, opened)


def _open(
    stream: BinaryIO, size: int, signature: ModelSignature, opened: ExitStack
) -> dict[str, StoredArray]:
    start = stream.read(_START_BYTES)
    stream.seek(0)
    if start.startswith(_NPY_MAGIC):
        if len(signature.inputs) != 1:
            names = ", ".join(repr(spec.name) for spec in signature.inputs)
            raise Refused(
                f"holds one array without a name, but the model has {len(signature.inputs)} inputs",
                f"Write them into one file: np.savez('inputs.npz', ...) with the names {names}.",
            )
        return {signature.inputs[0].name: _open_array(stream, size)}
    if start.startswith(_ZIP_MAGICS):
        archive = opened.enter_context(zipfile.ZipFile(stream))
        return _open_members(archive, size, signature, opened)
    if looks_like_safetensors(start):
        return open_safetensors(stream, size, partial(check_names, signature=signature))
    if start.startswith(b"\x80"):
        raise Refused(
            "holds pickled Python objects, which are never loaded: they could run any program",
            _SAVE_ADVICE,
        )
    raise Refused(
        "is not a .npz, .npy, .safetensors or .parquet file",
        f"{_SAVE_ADVICE} A table in a text file needs the suffix .csv, .tsv, .jsonl or .txt.",
    )


def _open_members(
    archive: zipfile.ZipFile, size: int, signature: ModelSignature | None, opened: ExitStack
) -> dict[str, StoredArray]:
    """Open the inputs of a model, or without a ``signature`` any arrays."""
    members = archive.infolist()
    if signature is not None and len(members) > MAX_TENSORS:
        raise Refused(f"holds {len(members)} arrays; at most {MAX_TENSORS} are allowed")
    by_name: dict[str, zipfile.ZipInfo] = {}
    for member in members:
        name = member.filename.removesuffix(".npy")
        if name == member.filename:
            raise Refused(f"holds {member.filename[:80]!r}, which is not an array", _SAVE_ADVICE)
        if name in by_name:
            raise Refused(f"holds two arrays named {name[:80]!r}")
        by_name[name] = member
        _check_member(member, name)
    if sum(member.compress_size for member in members) > size:
        raise Refused("is damaged: its arrays overlap")
    if signature is not None:
        check_names(by_name, signature)
    arrays = {}
    for name, member in by_name.items():
        with explained(f"array {name[:80]!r}"):
            stream = opened.enter_context(archive.open(member))
            arrays[name] = _open_array(stream, member.file_size, signature is None)
    return arrays


def _check_member(member: zipfile.ZipInfo, name: str) -> None:
    if member.flag_bits & _ENCRYPTED:
        raise Refused(f"is encrypted (array {name[:80]!r})", "Write it again without a password.")
    if member.compress_type == zipfile.ZIP_STORED:
        most = member.compress_size
    elif member.compress_type == zipfile.ZIP_DEFLATED:
        most = member.compress_size * _DEFLATE_MOST
    else:
        raise Refused(
            f"is compressed in a way that numpy does not write (array {name[:80]!r})",
            "Write it again with np.savez or np.savez_compressed.",
        )
    if member.file_size > most:
        raise Refused(
            f"is damaged: array {name[:80]!r} declares {member.file_size} bytes, and cannot hold "
            f"more than {most}"
        )


def _open_array(stream: IO[bytes], size: int, any_type: bool = False) -> StoredArray:
    """Open the array of an npy file of ``size`` bytes."""
    version = npy.read_magic(stream)
    if version == (1, 0):
        shape, fortran, dtype = npy.read_array_header_1_0(stream)
    elif version == (2, 0):
        shape, fortran, dtype = npy.read_array_header_2_0(stream)
    else:
        raise Refused("holds records, not plain numbers", _SAVE_ADVICE)
    if dtype.hasobject:
        raise Refused(
            "holds pickled Python objects, which are never loaded: they could run any program",
            "Make an array of numbers with np.asarray(..., dtype=...).",
        )
    check_shape("uint8" if any_type else dtype.name, shape)
    present = size - stream.tell()
    if not fortran or len(shape) < 2:
        return stored_array(stream, dtype, shape, present)
    return _transposed(stored_array(stream, dtype, shape[::-1], present))


def _transposed(stored: StoredArray) -> StoredArray:
    """Transpose an array. Its rows are scattered in the file, so it is read at once."""
    whole = cache(lambda: in_memory(stored.read(stored.rows).T))
    return StoredArray(stored.dtype, stored.shape[::-1], lambda n: whole().read(n), at_once=True)
