"""Conversion between users' data files and tensor bundles. Nothing is ever unpickled.

``files`` opens array files, ``tables`` reads tables, ``units`` splits both into work units and
``bundles`` encodes arrays.
``outputs`` writes one verifiable file per unit; ``joined`` writes all results to one file.
"""

from p2pfleet.adapters.inputs.bundles import (
    Array,
    arrays_from_bundle,
    bundle_from_arrays,
    describe,
)
from p2pfleet.adapters.inputs.files import MAX_INPUT_BYTES
from p2pfleet.adapters.inputs.joined import write_joined
from p2pfleet.adapters.inputs.outputs import outputs_path, read_outputs_file, write_outputs
from p2pfleet.adapters.inputs.units import Split, parse_split, units_from_files

__all__ = [
    "MAX_INPUT_BYTES",
    "Array",
    "Split",
    "arrays_from_bundle",
    "bundle_from_arrays",
    "describe",
    "outputs_path",
    "parse_split",
    "read_outputs_file",
    "units_from_files",
    "write_joined",
    "write_outputs",
]
