"""Fingerprint a request's model, inputs and terms, to recognise a job that is already running."""

import hashlib

import msgspec

from p2pfleet.core.model.ids import Cid, JobId, sha256
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.stored_terms import fingerprinted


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

    def of(self, request: SubmitRequest, model: Cid) -> str:
        """Return the fingerprint in hexadecimal."""
        told = msgspec.json.encode(fingerprinted(request), order="sorted")
        return sha256(sha256(told) + model + self._inputs.digest()).hex()
