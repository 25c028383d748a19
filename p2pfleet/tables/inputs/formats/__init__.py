"""Stream tables as Arrow record batches: CSV, JSONL, text, Excel, Parquet, Arrow, DataFrames.

Importing this package does not import pyarrow; opening a table does.
"""

from p2pfleet.tables.inputs.formats.opening import is_table, open_table, write_table_input
from p2pfleet.tables.inputs.formats.table import Table

__all__ = ["Table", "is_table", "open_table", "write_table_input"]
