"""Files of labels, in the layouts that come with published sound classifiers."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from p2pfleet import P2pfleetError
from p2pfleet.tasks.class_scores import listed_labels

BIRDNET = "idx;id;sci_name;com_name;class;order\n"
OWL = "0;9;Strix aluco;Tawny Owl;Aves;Strigiformes\n"
FINCH = "1;4;Chloris chloris;Grünfink;Aves;Passeriformes\n"
BOTH = ["Strix aluco_Tawny Owl", "Chloris chloris_Grünfink"]


def read(path, text, width=2, encoding="utf-8"):
    path.write_text(text, encoding)
    return listed_labels(SimpleNamespace(name="m"), SimpleNamespace(shape=(1, width)), [str(path)])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("width", [2, None])
@pytest.mark.parametrize(
    ("text", "labels"),
    [
        (BIRDNET + OWL + FINCH, BOTH),
        (BIRDNET + FINCH + OWL, BOTH),
        (BIRDNET + OWL + "1;4;Pica pica;;Aves;\n", [BOTH[0], "Pica pica"]),
        ("inat2024_fsd50k\nStrix aluco\nWind\n", ["Strix aluco", "Wind"]),
        ('index,mid,display_name\n0,/m/a,Owl\n1,/m/b,"Pigeon, dove"\n', ["Owl", "Pigeon, dove"]),
    ],
)
def test_a_table_gives_its_names_in_the_models_order(tmp_path, text, labels, width, encoding):
    assert read(tmp_path / "labels.csv", text, width, encoding) == labels


def test_a_column_named_label_is_preferred(tmp_path):
    assert read(tmp_path / "labels.csv", "com_name,Label\na,b\nc,d\n") == ["b", "d"]
    assert read(tmp_path / "labels.csv", "label\nb\nd\n") == ["b", "d"]


@pytest.mark.parametrize("name", ["labels.txt", "labels.csv", "labels"])
@pytest.mark.parametrize(
    "lines",
    [["crow, hooded", "owl, barn"], ["name", "other"], ["name, spoken", '"a";b'], ["a", "", "a"]],
)
def test_a_line_for_each_class_is_taken_whole(tmp_path, name, lines):
    for width in (len(lines), None):
        assert read(tmp_path / name, "\n".join(lines), width) == lines


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (BIRDNET + OWL, "gives 1 label"),
        ("inat2024_fsd50k\nWind\n", "gives 1 label"),
        ("robin\nwren\nowl\n", "3 lines"),
        ("a,b\n1,wren\n2,owl\n", "column 'label'"),
        (BIRDNET + OWL + OWL + FINCH, "line 3 .* repeated"),
        (BIRDNET + OWL + "1;4;;;Aves;\n", "line 3 .* no label"),
        ("", "empty"),
    ],
)
def test_labels_that_could_name_the_wrong_classes_are_refused(tmp_path, text, words):
    with pytest.raises(P2pfleetError, match=words):
        read(tmp_path / "labels.csv", text)
