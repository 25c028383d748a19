"""The fast scan of a JSON Lines file finds the column types of the line-by-line one."""

import json

from hypothesis import given
from hypothesis import strategies as st

from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats import json_rows

SCALARS = st.sampled_from([None, True, 1, -(2**60), 2**70, 0.5, "a", {"b": 1}])
ROWS = st.dictionaries(st.sampled_from("xyz"), SCALARS | st.lists(SCALARS, max_size=2), min_size=1)


@given(rows=st.lists(ROWS, min_size=1, max_size=5))
def test_both_scans_agree(tmp_path_factory, rows):
    file, schemas = tmp_path_factory.getbasetemp() / "types.jsonl", []
    for end in ("", "\n# a comment, at which the fast scan gives up"):
        file.write_text("\n".join(map(json.dumps, rows)) + end)
        schemas.append(json_rows.open_json(InputFile.of(file), whole=False).schema)
    assert schemas[0] == schemas[1]


def test_a_large_file_is_scanned_again_after_a_change(tmp_path, monkeypatch):
    monkeypatch.setattr(json_rows, "_CACHED_BYTES", 0)
    file, text = tmp_path / "in.jsonl", '{"a": 1}\n' * 100
    for end, names in (("", ["a"]), ('{"b": 1}', ["a", "b"])):
        file.write_text(text + end)
        assert json_rows.open_json(InputFile.of(file), whole=False).schema.names == names
