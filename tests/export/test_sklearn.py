"""Estimators of scikit-learn as models that volunteers take."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
import pytest
from sklearn.cluster import KMeans
from sklearn.datasets import load_digits
from sklearn.ensemble import RandomForestClassifier
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from sklearn.svm import SVC
from sklearn.tree import DecisionTreeRegressor

from p2pfleet import P2pfleetError, export
from p2pfleet.models.local_model import LocalModel

F32 = np.float32
IMAGES, LABELS = load_digits(return_X_y=True)
IMAGES = IMAGES[:300].astype(F32)
LABELS = LABELS[:300]


def refusal(*arguments: Any) -> str:
    with pytest.raises(P2pfleetError) as caught:
        export.sklearn(*arguments)
    assert caught.value.advice
    return str(caught.value)


@pytest.mark.parametrize(
    ("estimator", "labels", "methods"),
    [
        (
            make_pipeline(StandardScaler(), LogisticRegression()),
            LABELS,
            {"predict", "predict_proba"},
        ),
        (RandomForestClassifier(10, random_state=0), LABELS == 3, {"predict", "predict_proba"}),
        (SVC(), LABELS, {"predict", "decision_function"}),
        (LinearRegression(), LABELS, {"predict"}),
        (KMeans(3, n_init=1, random_state=0), None, {"predict", "transform"}),
        (StandardScaler(), None, {"transform"}),
    ],
    ids=lambda value: type(value).__name__ if hasattr(value, "fit") else "",
)
def test_the_outputs_are_what_the_methods_of_that_name_give(
    estimator: Any, labels: Any, methods: set[str]
) -> None:
    estimator.fit(IMAGES, labels)

    outputs = LocalModel(export.sklearn(estimator)).run({"X": IMAGES})

    assert outputs.keys() == methods
    for method, found in outputs.items():
        wanted = getattr(estimator, method)(IMAGES)
        assert found.shape == wanted.shape
        np.testing.assert_allclose(found, wanted, rtol=1e-4, atol=1e-4)


def test_what_is_not_the_same_in_single_precision_is_refused() -> None:
    # A clock in milliseconds: its hours are lost among the digits of a float32.
    random = np.random.default_rng(0)
    hours = random.uniform(0, 24, (500, 1))
    estimator = make_pipeline(StandardScaler(), LinearRegression())
    estimator.fit(1.7e12 + hours, hours[:, 0])

    said = refusal(estimator, 1.7e12 + hours)

    assert "does not match predict" in said
    assert "single precision" in said


def test_some_rows_on_a_threshold_are_told_and_many_are_refused() -> None:
    estimator = make_pipeline(StandardScaler(), DecisionTreeRegressor(random_state=0))
    random = np.random.default_rng(0)
    few, many = (random.uniform(1e6, 1e6 + spread, (400, 1)) for spread in (2000, 200))

    with pytest.warns(UserWarning, match="of 400 rows differ") as caught:
        export.sklearn(estimator.fit(few, np.arange(400.0)), few)
    assert caught[0].filename == __file__
    assert "rows differ" in refusal(estimator.fit(many, np.arange(400.0)), many)


def test_what_cannot_be_exported_is_refused_in_a_sentence() -> None:
    assert "not fitted" in refusal(LogisticRegression())
    assert "3 is not an estimator" in refusal(3)
    assert "np.unique" in refusal(LogisticRegression().fit(IMAGES, LABELS.astype(str)))
    unknown = type("OwnClassifier", (LogisticRegression,), {})().fit(IMAGES, LABELS)
    assert "skl2onnx cannot convert this OwnClassifier" in refusal(unknown)
    scaler = StandardScaler().fit(IMAGES)
    assert "not a numeric table" in refusal(scaler, [["a"]])
    assert "shape [64]" in refusal(scaler, IMAGES[0])


def test_an_estimator_that_takes_no_random_numbers_wants_an_example() -> None:
    encoder = OneHotEncoder().fit(IMAGES)
    assert "sklearn(estimator, example)" in refusal(encoder)
    found = LocalModel(export.sklearn(encoder, IMAGES)).run({"X": IMAGES})
    assert np.array_equal(found["transform"], encoder.transform(IMAGES).toarray())


def test_a_missing_package_is_named_with_the_command_that_installs_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "skl2onnx", None)
    assert 'pip install "scikit-learn<1.10" skl2onnx' in refusal(StandardScaler())
