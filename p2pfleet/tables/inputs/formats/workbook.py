"""Stream the cells of an Excel workbook in bounded memory.

openpyxl finds the sheets and parses cells, number formats and dates. ``load_workbook`` is not used:
it unpacks parts of any size, trusts a sheet's declared dimension, damages escaped characters, and
shows a formula that was never computed as an empty cell.
"""

import re
import zipfile
import zlib
from array import array
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, time, timedelta
from math import isfinite
from typing import IO, Any, NamedTuple, cast
from xml.etree.ElementTree import Element, ParseError, XMLPullParser
from xml.parsers import expat

from openpyxl.reader.excel import ExcelReader
from openpyxl.styles.numbers import BUILTIN_FORMATS, is_date_format, is_timedelta_format
from openpyxl.utils.cell import get_column_letter, range_boundaries
from openpyxl.utils.datetime import from_excel
from openpyxl.utils.escape import unescape
from openpyxl.worksheet._reader import WorkSheetParser
from openpyxl.xml.constants import SHEET_MAIN_NS

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats.text import MAX_ROW_CHARS

MAX_UNPACKED_BYTES = 2**30
MAX_STRINGS_BYTES = 256 * 2**20
MAX_ELEMENT_BYTES = 4 * 2**20
"""For a row, a shared string, and each part that is parsed whole."""
MAX_ROWS, MAX_COLUMNS = 2**20, 2**14
"""The size of a sheet in Excel."""
SAVE_AGAIN = 'Open it in a spreadsheet program, and save it as "Excel Workbook (.xlsx)" or as CSV.'

Value = str | int | float | bool

_CHUNK_BYTES = 2**16
_MAX_DEPTH = 64
_MAX_STYLES = 2**17
_NS = f"{{{SHEET_MAIN_NS}}}"
_ROW, _MERGE, _VALUE, _FORMULA = (_NS + tag for tag in ("row", "mergeCell", "v", "f"))
# Built-in formats of East Asian and Thai dates, which openpyxl does not list.
_LOCAL_DATES = frozenset((*range(27, 37), *range(50, 59), *range(71, 82)))
_PADDED = re.compile(r"00[0 -]*")
_RECALCULATES = re.compile(rb"""fullCalcOnLoad=["'](1|true)""")
# What zipfile, expat and openpyxl raise for bad content.
_DAMAGE = (
    zipfile.BadZipFile, zlib.error, ParseError, expat.ExpatError, ArithmeticError, AttributeError,
    EOFError, LookupError, OSError, RuntimeError, TypeError, ValueError,
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Sheet:
    """A worksheet and its ``part`` of the archive."""

    name: str
    part: str
    hidden: bool


class Row(NamedTuple):
    """The cells of a row that are not empty, by column. Rows and columns count from 1.

    Attributes:
        errors: The error values, such as ``#N/A``, which ``cells`` does not have.
        uncomputed: The columns with a formula whose value is not stored.
        size: The number of characters in texts.
    """

    number: int
    cells: dict[int, Value]
    errors: dict[int, str]
    uncomputed: list[int]
    hidden: bool
    size: int


class Merge(NamedTuple):
    """A range of merged cells, including its ends."""

    left: int
    top: int
    right: int
    bottom: int


def cell_name(row: int, column: int) -> str:
    """Return a reference such as ``B7``."""
    return f"{get_column_letter(column)}{row}"


def too_large(path: InputFile, what: str, limit: str) -> P2pfleetError:
    """Return the error for a workbook that exceeds a limit."""
    return usage_error(
        f"{path} is too large for an Excel file: {what}; the limit is {limit}.",
        "Save the sheet as CSV or Parquet, which are read as a stream.",
    )


class Workbook:
    """An open ``.xlsx`` or ``.xlsm`` file. Methods raise :class:`P2pfleetError`.

    Attributes:
        sheets: The worksheets in order, without chart sheets.
    """

    def __init__(self, path: InputFile, stream: IO[bytes]) -> None:
        self.path = path
        with self._damage_reported():
            self._archive = _Archive(path, stream)
            reader = ExcelReader(stream, keep_links=False)
            reader.archive = self._archive
            reader.read_manifest()
            reader.read_workbook()
            self._epoch = reader.wb.epoch
            # Libraries that cannot compute a formula store 0, and set this flag.
            settings = self._archive.read(reader.parser.workbook_part_name)
            self._zero_is_placeholder = _RECALCULATES.search(settings) is not None
            if SHEET_MAIN_NS.encode() not in settings.replace(b"\0", b""):
                raise usage_error(f"{path} is a Strict Open XML workbook.", SAVE_AGAIN)
            self.sheets = [
                Sheet(_unescaped(sheet.name), link.target, sheet.state not in ("visible", None))
                for sheet, link in reader.parser.find_sheets()
                if link.Type.endswith("/worksheet")
            ]
            parts = {one.Type.rpartition("/")[2]: one.target for one in reader.parser.rels.values()}
            self._strings = self._read_strings(parts.get("sharedStrings"))
            self._formats = self._read_formats(parts.get("styles"))

    def read(self, sheet: Sheet) -> Iterator[Row | Merge]:
        """Yield the rows of ``sheet`` that have content, and then its merged ranges."""
        parser = WorkSheetParser(None, self._strings, data_only=True)
        with self._damage_reported():
            for element in self._archive.elements(sheet.part, (_ROW, _MERGE)):
                if element.tag == _MERGE:
                    yield Merge(*map(int, range_boundaries(element.attrib["ref"])))
                    continue
                number = int(float(element.get("r", parser.row_counter + 1)))
                if not parser.row_counter < number <= MAX_ROWS:
                    raise ValueError(f"row {number} is out of order or beyond {MAX_ROWS:,}")
                parser.row_counter, parser.col_counter = number, 0
                row = self._row(parser, element)
                if row.cells or row.errors or row.uncomputed:
                    yield row

    def _row(self, parser: Any, element: Element) -> Row:
        cells: dict[int, Value] = {}
        errors: dict[int, str] = {}
        uncomputed, size = [], 0
        for cell in element.iterfind(f"{_NS}c"):
            inline = cell.find(f"{_NS}is")
            if inline is not None:
                cell.remove(inline)
            parsed = parser.parse_cell(cell)
            column, kind = parsed["column"], cell.get("t")
            value = parsed["value"] if inline is None else _text(inline)
            if column > MAX_COLUMNS:
                raise ValueError(f"row {parser.row_counter} has over {MAX_COLUMNS:,} columns")
            if cell.find(_FORMULA) is not None and self._is_uncomputed(cell):
                uncomputed.append(column)
            elif kind == "e" or (isinstance(value, float) and not isfinite(value)):
                errors[column] = str(value)[:20]
            elif isinstance(value, str):
                if value.strip():
                    cells[column] = _unescaped(value) if kind == "str" else value
                if (size := size + len(value)) > MAX_ROW_CHARS:
                    what = f"row {parser.row_counter} has too much text"
                    raise too_large(self.path, what, f"{MAX_ROW_CHARS:,} characters")
            elif value is not None:
                cells[column] = self._formatted(value, self._formats.get(parsed["style_id"], ""))
        hidden = element.get("hidden") in ("1", "true")
        return Row(parser.row_counter, cells, errors, uncomputed, hidden, size)

    def _is_uncomputed(self, cell: Element) -> bool:
        stored = cell.findtext(_VALUE)
        if stored == "0":
            return self._zero_is_placeholder
        return stored is None or (not stored and cell.get("t") != "str")

    def _formatted(self, value: Any, form: str) -> Value:
        """Return a date or a zero-padded number as text, and any other number as it is stored."""
        is_number = type(value) in (int, float)
        if is_number and form.startswith("0") and value >= 0 and value == int(value):
            digits = list(str(int(value)).zfill(form.count("0")))
            tail = [digits.pop() if sign == "0" else sign for sign in reversed(form)]
            return "".join([*digits, *reversed(tail)])
        if is_number and form in ("date", "duration"):
            with suppress(OverflowError, ValueError):  # Excel cannot show it as a date either
                value = from_excel(value, self._epoch, timedelta=form == "duration")
        if isinstance(value, timedelta):
            minutes, seconds = divmod(abs(value.total_seconds()), 60)
            clock = f"{minutes // 60:.0f}:{minutes % 60:02.0f}:{seconds:06.3f}"
            return ("-" if value.days < 0 else "") + clock.removesuffix(".000")
        if isinstance(value, datetime) and value.time() == time():
            return str(value.date())
        return cast("Value", value) if isinstance(value, int | float) else str(value)

    def _read_strings(self, part: str | None) -> _Strings:
        strings = _Strings()
        if part in self._archive.namelist():
            self._archive.check(part, MAX_STRINGS_BYTES)
            for element in self._archive.elements(part, (f"{_NS}si",)):
                strings.add(_text(element))
        return strings

    def _read_formats(self, part: str | None) -> dict[int, str]:
        """Map each style that changes a number's meaning to "date", "duration" or its zeros."""
        if part not in self._archive.namelist():
            return {}
        codes: dict[int, str] = dict.fromkeys(_LOCAL_DATES, "yyyy") | BUILTIN_FORMATS
        styles: list[int] = []
        for element in self._archive.elements(part, (f"{_NS}numFmt", f"{_NS}xf"), _IGNORED_STYLES):
            number = int(element.get("numFmtId", 0))
            if element.tag == f"{_NS}xf":
                styles.append(number)
            else:
                codes[number] = element.get("formatCode", "")[:255]
            if len(styles) + len(codes) > _MAX_STYLES:
                raise too_large(self.path, "it has too many styles", f"{_MAX_STYLES:,}")
        forms = {number: _form(code) for number, code in codes.items()}
        return {style: forms[number] for style, number in enumerate(styles) if forms.get(number)}

    @contextmanager
    def _damage_reported(self) -> Iterator[None]:
        try:
            yield
        except _DAMAGE as error:
            reason = " ".join(str(error).split())[:200].strip('".')
            raise usage_error(
                f"{self.path} is damaged, or is no Excel workbook: {reason}.", SAVE_AGAIN
            ) from error


# Named styles and conditional formats use the same elements as the styles of cells.
_IGNORED_STYLES = (f"{_NS}cellStyleXfs", f"{_NS}dxf")


def _form(code: str) -> str:
    if is_date_format(code):
        return "duration" if is_timedelta_format(code) else "date"
    plain = re.sub(r'[\\"]', "", code.split(";", maxsplit=1)[0])
    return plain if _PADDED.fullmatch(plain) else ""


def _text(element: Element) -> str:
    """Join the runs of a string, without its phonetic guide."""
    runs = (element, *element.iterfind(f"{_NS}r"))
    return "".join(_unescaped(run.findtext(f"{_NS}t", "")) for run in runs)


def _unescaped(text: str) -> str:
    if "_x" not in text:
        return text
    # Escapes are UTF-16 code units.
    return str(unescape(text).encode("utf-16", "surrogatepass").decode("utf-16", "replace"))


class _Strings:
    """The shared strings in one buffer: a list would take several times the size of their XML."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._ends = array("L", [0])

    def add(self, text: str) -> None:
        self._data += text.encode()
        self._ends.append(len(self._data))

    def __getitem__(self, number: int) -> str:
        if not 0 <= number < len(self._ends) - 1:
            raise IndexError(f"the shared string {number} is missing")
        return self._data[self._ends[number] : self._ends[number + 1]].decode()


class _Archive(zipfile.ZipFile):
    """Unpacks parts in pieces, never beyond their declared size, and refuses XML entities."""

    def __init__(self, path: InputFile, stream: IO[bytes]) -> None:
        super().__init__(stream)
        self._path = path
        if (size := sum(part.file_size for part in self.infolist())) > MAX_UNPACKED_BYTES:
            limit = f"{MAX_UNPACKED_BYTES:,} bytes"
            raise too_large(path, f"it unpacks to {size:,} bytes", limit)

    def check(self, part: str, limit: int) -> None:
        if (size := self.getinfo(part).file_size) > limit:
            raise too_large(self._path, f"{part} unpacks to {size:,} bytes", f"{limit:,} bytes")

    def read(self, name: Any, pwd: bytes | None = None) -> bytes:
        self.check(name, MAX_ELEMENT_BYTES)
        return b"".join(self._chunks(name))

    def elements(
        self, part: str, tags: Collection[str], not_in: Collection[str] = ()
    ) -> Iterator[Element]:
        """Yield the elements with these tags, holding one at a time."""
        parser: Any = XMLPullParser(("start", "end"))
        parents: list[Element] = []
        wanted, held = None, 0
        for chunk in self._chunks(part):
            parser.feed(chunk)
            held += len(chunk)
            for event, element in parser.read_events():
                if wanted is not None and element is not wanted:
                    continue
                if event == "end":
                    if wanted is None:
                        parents.pop()
                    elif parents[-1].tag not in not_in:
                        yield element
                    wanted, held = None, 0
                    if parents:
                        del parents[-1][:]
                elif parents and element.tag in tags:
                    wanted = element
                elif len(parents) < _MAX_DEPTH:
                    parents.append(element)
                else:
                    raise ValueError(f"{part} is nested over {_MAX_DEPTH} levels deep")
            if held > MAX_ELEMENT_BYTES:
                what = f"one row or text of {part} unpacks to more"
                raise too_large(self._path, what, f"{MAX_ELEMENT_BYTES:,} bytes")
        parser.close()

    def _chunks(self, part: str) -> Iterator[bytes]:
        def refuse(*_: object) -> None:
            raise ValueError(
                f"{part} declares a document type, whose entities can expand endlessly"
            )

        # zipfile unpacks the other methods without a bound.
        if self.getinfo(part).compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise ValueError(f"{part} is compressed in a way that Excel does not use")
        prolog, started = expat.ParserCreate(), set[str]()
        prolog.StartDoctypeDeclHandler = refuse
        prolog.StartElementHandler = lambda tag, _: started.add(tag)
        with self.open(part) as stream:
            while chunk := stream.read(_CHUNK_BYTES):
                if not started:
                    prolog.Parse(chunk)
                yield chunk
