"""Read users' data files as tensor bundles. Nothing is ever unpickled.

``files`` opens array files, ``tables`` reads tables, ``units`` splits both into work units and
``bundles`` encodes arrays.
"""

from p2pfleet.tables.inputs.bundles import Array, arrays_from_bundle, bundle_from_arrays, describe
from p2pfleet.tables.inputs.units import Split, parse_split, units_from_files

__all__ = [
    "Array",
    "Split",
    "arrays_from_bundle",
    "bundle_from_arrays",
    "describe",
    "parse_split",
    "units_from_files",
]
