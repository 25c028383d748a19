"""Fit a linear head on an encoder's vectors, and test it on rows that it has not seen."""

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from p2pfleet.core.errors import usage_error
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.train.labels import numbers

HELD_OUT = 5
"""One row in so many is held out."""
INVERSE_PENALTIES = (1, 4, 16, 64, 256, 1024, 4096)
"""scikit-learn's ``C``, for centred vectors of about unit length."""
ITERATIONS = 500


@dataclass(frozen=True, slots=True)
class ClassScore:
    """How well one class is recognised.

    Attributes:
        label: Its name.
        rows: Its labelled rows.
        held_out: Those of them on which the head was tested.
        accuracy: The share of those that got this label (recall); ``None`` without any.
        precision: The share that is right among the held-out rows that got this label.
    """

    label: str
    rows: int
    held_out: int
    accuracy: float | None
    precision: float | None


@dataclass(frozen=True, slots=True)
class Trained:
    """A trained model. Its head has learnt from all rows; the scores are of one that has not.

    Attributes:
        folder: The model, for ``classify``.
        rows: The rows that have a label and a vector.
        held_out: The rows on which the scores were measured.
        accuracy: For classes, the share of those that got the right label.
        error: For a number, their mean absolute error.
        baseline: That score for always guessing the commonest class, or the median.
        classes: The scores of each class, in the order of the model's outputs.
    """

    folder: Path
    rows: int
    held_out: int
    accuracy: float | None
    error: float | None
    baseline: float
    classes: tuple[ClassScore, ...] = ()


class Head(NamedTuple):
    """``vectors @ matrix + bias`` are logits, or a number whose labels vary by ``spread``."""

    matrix: Array
    bias: Array
    spread: float = 1.0


def fit_head(
    vectors: Array, labels: Sequence[str], number: bool, folder: Path
) -> tuple[Head, Trained]:
    """Return the head and its scores. It changes ``vectors``. Raises :class:`P2pfleetError`."""
    import sklearn.linear_model  # noqa: F401  # only loaded libraries are limited
    from threadpoolctl import threadpool_limits

    seen: dict[int, int] = {}
    firsts = np.array([seen.setdefault(hash(v.tobytes()), at) for at, v in enumerate(vectors)])
    centre = vectors.mean(0)
    vectors -= centre
    scale = float(np.sqrt(np.square(vectors).sum(1).mean())) or 1.0
    vectors /= scale
    fit = _fit_number if number else _fit_classes
    with threadpool_limits(1):  # threads would wait for each other longer than they compute
        head, trained = fit(vectors, labels, firsts, folder)
    matrix = head.matrix / scale
    return Head(matrix, head.bias - centre @ matrix, head.spread), trained


def _held_out(firsts: Array, classes: Array) -> Array:
    """Choose a part of each class. Equal rows, which share their ``firsts``, stay together."""
    distinct, random, chosen = np.unique(firsts), np.random.default_rng(0), []
    for one in np.unique(classes):
        own = random.permutation(distinct[classes[distinct] == one])
        chosen += own[: max(len(own) // HELD_OUT, len(own) > 1)].tolist()
    return np.isin(firsts, chosen)


def _tested(firsts: Array, classes: Array) -> Array:
    if not (tested := _held_out(firsts, classes)).any():
        raise usage_error(
            "the rows only repeat each other, so none can be held out for a test.",
            "Label more different rows.",
        )
    return tested


def _fit_number(
    vectors: Array, labels: Sequence[str], firsts: Array, folder: Path
) -> tuple[Head, Trained]:
    from sklearn.linear_model import RidgeCV

    values, tested = np.array(numbers(labels)), _tested(firsts, np.zeros(len(labels)))
    model, x = RidgeCV(np.logspace(-3, 3, 13)), vectors.astype(float)
    found = model.fit(x[~tested], values[~tested]).predict(x[tested])
    guesses = found, np.median(values[~tested])
    error, baseline = (float(np.abs(one - values[tested]).mean()) for one in guesses)
    model.fit(x, values)
    head = Head(model.coef_[:, None], np.array([model.intercept_]), float(values.std()))
    return head, Trained(folder, len(values), int(tested.sum()), None, error, baseline)


def _fit_classes(
    vectors: Array, labels: Sequence[str], firsts: Array, folder: Path
) -> tuple[Head, Trained]:
    from sklearn.exceptions import ConvergenceWarning
    from sklearn.linear_model import LogisticRegression

    names = sorted(set(labels))
    classes = np.searchsorted(np.array(names, object), np.array(labels, object))
    tested = _tested(firsts, classes)
    # A class whose rows all repeat rows of other classes must still be learnt.
    tested &= np.isin(classes, classes[~tested])
    model = LogisticRegression(max_iter=ITERATIONS, warm_start=True)
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        rest = np.unique(firsts[~tested], return_index=True, return_inverse=True)
        _choose_penalty(model, vectors[~tested], classes[~tested], rest[1][rest[2]])
        found = model.fit(vectors[~tested], classes[~tested]).predict(vectors[tested])
        model.fit(vectors, classes)
    truth, scores = classes[tested], []
    for at, name in enumerate(names):
        shares = (_share(found[rows] == truth[rows]) for rows in (truth == at, found == at))
        scores.append(
            ClassScore(name, int((classes == at).sum()), int((truth == at).sum()), *shares)
        )
    baseline = float((truth == np.bincount(classes[~tested]).argmax()).mean())
    padding = len(names) - len(model.intercept_), 0  # of two classes, only the second has a logit
    head = Head(np.pad(model.coef_.T, ((0, 0), padding)), np.pad(model.intercept_, padding))
    accuracy = _share(found == truth)
    return head, Trained(folder, len(labels), len(truth), accuracy, None, baseline, (*scores,))


def _choose_penalty(model: Any, vectors: Array, classes: Array, firsts: Array) -> None:
    """Weaken the penalty while that lowers the loss on a further held-out part of these rows."""
    tried, best = _held_out(firsts, classes), np.inf
    tried &= np.isin(classes, classes[~tried])
    given = vectors[~tried], classes[~tried]
    for inverse in INVERSE_PENALTIES if tried.any() else ():
        earlier, model.C = model.C, inverse
        shares = model.fit(*given).predict_proba(vectors[tried])
        loss = -np.log(shares[np.arange(len(shares)), classes[tried]] + 1e-9).mean()
        if loss >= best:
            model.C = earlier
            return
        best = loss


def _share(right: Array) -> float | None:
    return float(right.mean()) if len(right) else None
