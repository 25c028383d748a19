"""Build a request from its flat form, as keywords give it."""

from p2pfleet.publishing.records.request import SubmitRequest


def flat_request(model="", inputs=(), name="", **fields):
    return SubmitRequest(model, inputs, name).changed(**fields)
