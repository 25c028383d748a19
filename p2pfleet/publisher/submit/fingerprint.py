"""Fingerprint a request's model, inputs and terms, to recognise a job that is already running."""

from __future__ import annotations

import hashlib

import msgspec

from p2pfleet.core.model.ids import Cid, JobId, sha256
from p2pfleet.jobs.request import SubmitRequest
from p2pfleet.publisher.submit.submission import comparable

_NO_TERMS = ("model", "inputs", "resume")


class SameJob(Exception):
    """The request equals that of the unfinished ``job``."""

    def __init__(self, job: JobId) -> None:
        super().__init__(job.hex())
        self.job = job


class Fingerprint:
    """A hash of the inputs' names and tensors, the model and the terms; not of any file's path."""

    def __init__(self) -> None:
        self._inputs = hashlib.sha256()

    def add(self, name: str, bundle: bytes) -> None:
        """Hash the next input."""
        self._inputs.update(sha256(name.encode(errors="surrogatepass")) + sha256(bundle))

    @property
    def inputs(self) -> str:
        """The hash of all inputs, in hexadecimal."""
        return self._inputs.hexdigest()

    def of(self, request: SubmitRequest, model: Cid, **stored: object) -> str:
        """Return the fingerprint in hexadecimal. ``stored`` has terms as a release wrote them."""
        tolerance = "exact" if request.exact else "tolerance"
        terms = {**comparable(request), "tolerance": tolerance, **stored}
        if isinstance(request.columns, tuple):  # 0.2.0 stored a list as its text
            terms["columns"] = ",".join(request.columns)
        if request.decoding is not None:  # releases never batched prompts, and stored that
            terms.setdefault("batch", 1)
        for name in _NO_TERMS:
            del terms[name]
        terms.pop("header", None)  # it shows in the units; confirming a guess resumes the job
        told = msgspec.json.encode(terms, order="sorted")
        return sha256(sha256(told) + model + self._inputs.digest()).hex()
