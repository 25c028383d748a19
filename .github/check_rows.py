"""Check the embeddings of ``sentences.csv``: ``python check_rows.py OUTPUT.jsonl``.

The column ``expected`` has the first values of each vector. They come from Xenova/all-MiniLM-L6-v2
in plain ONNX Runtime, with mean pooling and unit length.
"""

import csv
import json
import math
import sys
from pathlib import Path

DIMENSIONS = 384
TOLERANCE = 1e-3

with Path(__file__).with_name("sentences.csv").open(encoding="utf-8", newline="") as file:
    given = list(csv.DictReader(file))
found = [json.loads(line) for line in Path(sys.argv[1]).read_bytes().splitlines()]

if (texts := [row["text"] for row in found]) != [row["text"] for row in given]:
    sys.exit(f"The output's texts differ from the input's: {texts!a}")
for number, (source, row) in enumerate(zip(given, found, strict=True), 1):
    vector, expected = row["embedding"] or [], list(map(float, source["expected"].split()))
    if len(vector) != DIMENSIONS or not math.isclose(math.hypot(*vector), 1, abs_tol=TOLERANCE):
        sys.exit(f"Row {number} has no unit vector of {DIMENSIONS} values.")
    if math.dist(start := vector[: len(expected)], expected) > TOLERANCE:
        sys.exit(f"Row {number} begins with {start} instead of {expected}.")
sys.stdout.write(f"All {len(found)} rows have the expected vectors.\n")
