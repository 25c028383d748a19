"""The request for an estimate."""

from typing import Annotated

import msgspec

from p2pfleet.publishing.records.request import SubmitRequest


class EstimateRequest(SubmitRequest, frozen=True):
    """A job, and what only the client knows about its circumstances.

    Attributes:
        upload_mbit: The line's upload, in place of the measured one.
        prepared_s: How long the client takes to prepare the inputs.
        overlapped_s: How much of that passes while earlier parts are computed.
        local: All volunteers run on this machine.
    """

    upload_mbit: Annotated[float, msgspec.Meta(ge=0.001, le=1e6)] | None = None
    prepared_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    overlapped_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)] = 0.0
    local: bool = False
