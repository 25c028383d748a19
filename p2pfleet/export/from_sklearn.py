"""Convert scikit-learn estimators to ONNX, with outputs named after their methods."""

from __future__ import annotations

import warnings
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import onnx
from onnx import helper
from skl2onnx import to_onnx
from skl2onnx.common.data_types import FloatTensorType
from sklearn.exceptions import NotFittedError
from sklearn.utils.validation import check_is_fitted

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.export.checking import admitted, apart, first_line, run
from p2pfleet.tables.inputs import Array

INPUT = "X"
METHODS = ("predict", "transform", "predict_proba", "decision_function")
MOST_ROWS = 10_000
RARE = 0.01
"""The share of rows that may come out otherwise: those that lie on a threshold."""


class Match(NamedTuple):
    """An output of the converted model, and the method that gives the same."""

    output: str
    method: str
    flat: bool
    differing: int


def model_of(estimator: Any, example: Any) -> bytes:
    """See ``p2pfleet.export.sklearn``."""
    kind = type(estimator).__name__
    _check(estimator, kind)
    rows = _rows(estimator, example, kind)
    converted = _converted(estimator, rows.shape[1], kind)
    answers = _answers(estimator, rows, kind, example is None)
    model = admitted(converted.SerializeToString(), kind)
    found = run(model, {INPUT: rows.astype(np.float32)}, kind)
    matches = _matches(answers, found, kind, example is None)
    _tell_of_thresholds(matches, len(rows), kind)
    data: bytes = _renamed(converted, matches).SerializeToString()
    admitted(data, kind)
    return data


def _check(estimator: Any, kind: str) -> None:
    try:
        check_is_fitted(estimator)
    except (NotFittedError, TypeError) as error:
        raise usage_error(
            f"{kind} cannot be exported: {first_line(error)}.", "Pass a fitted estimator."
        ) from None
    classes = getattr(estimator, "classes_", ())
    if any(np.asarray(one).dtype.kind in "OSU" for one in classes):
        raise usage_error(
            f"the class labels of this {kind} are text; only numbers are supported.",
            "Fit it on integer labels: classes, y = np.unique(y, return_inverse=True). Then "
            "classes[answer] restores the text.",
        )


def _rows(estimator: Any, example: Any, kind: str) -> Array:
    """What both are tried on: the example, or random numbers of several sizes."""
    if example is not None:
        try:
            rows = np.asarray(example)[:MOST_ROWS]
            if rows.dtype.kind not in "biuf":
                rows = rows.astype(np.float64)
        except (TypeError, ValueError) as error:
            raise usage_error(
                f"the example is not a numeric table: {first_line(error)}.",
                "Encode text as numbers locally first.",
            ) from None
        if rows.ndim != 2 or not rows.size:
            raise usage_error(
                f"the example has the shape {list(rows.shape)}.",
                "Pass an array of shape [n, features].",
            )
        return np.asarray(rows)
    features = getattr(estimator, "n_features_in_", None)
    if features is None:
        raise usage_error(f"{kind} does not declare its number of features.", "Pass example rows.")
    random = np.random.default_rng(0)
    sizes = 10.0 ** random.uniform(-1, 2, (256, 1))
    return (random.standard_normal((256, features)) * sizes).astype(np.float32)


def _answers(estimator: Any, rows: Array, kind: str, random: bool) -> dict[str, Array]:
    """What each of its methods gives for ``rows``."""
    answers = {}
    for method in METHODS:
        if not hasattr(estimator, method):
            continue
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # that the columns have no names
                answer = getattr(estimator, method)(rows)
        except Exception as error:
            rows_were = "random numbers" if random else "the example"
            raise usage_error(
                f"{method} of this {kind} fails for {rows_were}: {first_line(error)}.",
                "Pass valid rows: sklearn(estimator, example).",
            ) from None
        answers[method] = np.asarray(answer.toarray() if hasattr(answer, "toarray") else answer)
    if not answers:
        raise usage_error(
            f"{kind} has none of the methods {', '.join(METHODS)}.", "Use another estimator."
        )
    return answers


def _converted(estimator: Any, features: int, kind: str) -> onnx.ModelProto:
    convert = partial(
        to_onnx,
        estimator,
        initial_types=[(INPUT, FloatTensorType([None, features]))],
        # The last ones that all of its converters know.
        target_opset={"": 18, "ai.onnx.ml": 3},
    )
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # what skl2onnx should do otherwise one day
            try:
                # Volunteers compute tensors, and no lists of dictionaries.
                return convert(options={"zipmap": False})
            except NameError:  # it would give none anyway
                return convert()
    except Exception as error:  # skl2onnx has many classes for it
        raise P2pfleetError(
            f"skl2onnx cannot convert this {kind}: {first_line(error)}.",
            "See its documentation for supported estimators, and run the other steps locally.",
        ) from None


def _matches(
    answers: dict[str, Array], found: dict[str, Array], kind: str, random: bool
) -> list[Match]:
    """The outputs that a method gives as well. Raises :class:`P2pfleetError` if the estimator's
    main method is not among them, or its probabilities."""
    matches = []
    worst: dict[str, int] = {}
    for method, answer in answers.items():
        for output, values in found.items():
            flat = values.shape == (*answer.shape, 1)
            if not flat and values.shape != answer.shape:
                continue
            differing = _differing(answer, values.reshape(answer.shape))
            worst[method] = min(differing, worst.get(method, differing))
            if differing <= RARE * len(answer):
                matches.append(Match(output, method, flat, differing))
                break
    for method in {next(iter(answers)), "predict_proba"} & answers.keys():
        if method in (match.method for match in matches):
            continue
        raise P2pfleetError(
            f"the ONNX model of this {kind} does not match {method}: "
            + (
                f"{worst[method]} of {len(answers[method])} rows differ."
                if method in worst
                else "no output has its shape."
            ),
            "The test rows were random; pass real ones: sklearn(estimator, example)."
            if random
            else "Volunteers compute in single precision: rescale features that lose digits. "
            "Otherwise, skl2onnx converts this estimator incorrectly.",
        )
    return matches


def _differing(wanted: Array, found: Array) -> int:
    if not wanted.ndim:
        return int(apart(wanted, found))
    return int(np.count_nonzero(apart(wanted, found).reshape(len(wanted), -1).any(axis=1)))


def _tell_of_thresholds(matches: list[Match], rows: int, kind: str) -> None:
    most = max(match.differing for match in matches)
    if most:
        warnings.warn(
            f"{most} of {rows} rows differ from {kind}: they are so close to a threshold that "
            "single precision changes the result.",
            stacklevel=4,
        )


def _renamed(model: onnx.ModelProto, matches: list[Match]) -> onnx.ModelProto:
    """``model`` with these outputs alone, under the names and in the shapes of the methods."""
    graph = model.graph
    outputs = {value.name: value for value in graph.output}
    del graph.output[:]
    for match in matches:
        value = onnx.ValueInfoProto()
        value.CopyFrom(outputs[match.output])
        value.name = match.method
        if match.flat:
            shape = f"{match.method}.shape"
            graph.initializer.append(helper.make_tensor(shape, onnx.TensorProto.INT64, [1], [-1]))
            node = helper.make_node("Reshape", [match.output, shape], [match.method])
            del value.type.tensor_type.shape.dim[-1]
        else:
            node = helper.make_node("Identity", [match.output], [match.method])
        graph.node.append(node)
        graph.output.append(value)
    return model
