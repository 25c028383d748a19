"""Explain why the Hugging Face Hub did not deliver a file."""

import errno
import os
import re
import shutil
import sys

from huggingface_hub import constants, errors

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.system.console import quote
from p2pfleet.system.internet.tls import distrust
from p2pfleet.system.sockets import causes

_DISK = (errno.ENOSPC, errno.EDQUOT, errno.EACCES, errno.EPERM, errno.EROFS)
_BAD_TOKEN = re.compile(r"invalid credentials|\btoken\b", re.IGNORECASE)


def refusal(repository: str, revision: str, error: BaseException) -> P2pfleetError | None:
    """Translate the hub's definite answer about a model; ``None`` if it did not give one."""
    answer, name = _answer(error), f"hf:{repository}"
    if answer is None:
        return None
    status, said = answer.response.status_code, _said(answer)
    if isinstance(answer, errors.GatedRepoError):
        message = f"{name} is gated ({said})."
        advice = (
            f"Accept its terms at {constants.ENDPOINT}/{repository} and wait for any approval. "
            f"With a token of that account, {_log_in()}"
        )
    elif isinstance(answer, errors.DisabledRepoError) or status in (410, 451):
        message, advice = f"{name} is disabled on the hub ({said}).", "Choose another model."
    elif isinstance(answer, errors.RevisionNotFoundError):
        message = f"{name} has no revision {revision!r}."
        advice = "Name a branch, a tag or a commit after the @."
    elif isinstance(answer, errors.EntryNotFoundError):
        return None
    elif status == 401 and _BAD_TOKEN.search(answer.server_message or ""):
        message = f"the hub does not accept your token ({said})."
        advice = f"Create one at {constants.ENDPOINT}/settings/tokens, then {_log_in()}"
    elif status == 403:
        message = f"access to {name} is denied ({said})."
        advice = (
            "Your token must be allowed to read it; a fine-grained one needs the permission for "
            f"gated repositories. Change that at {constants.ENDPOINT}/settings/tokens, or "
            f"{_log_in()}"
        )
    elif status in (401, 404):
        # The hub's text for a missing model is "Invalid username or password".
        message = f"{name} does not exist or is not accessible (HTTP {status})."
        advice = f"Check the spelling. For a private model, {_log_in()}"
    else:
        return None
    return usage_error(message, advice)


def outage(error: BaseException) -> tuple[str, str]:
    """Return the reason and the remedy for a failure that may pass."""
    chain = causes(error)
    if constants.HF_HUB_OFFLINE:
        return "offline mode is on", "Or unset HF_HUB_OFFLINE and TRANSFORMERS_OFFLINE."
    if untrusted := distrust(error, "the hub's operator"):
        return untrusted.reason, untrusted.advice
    if answer := _answer(error):
        status, said = answer.response.status_code, _said(answer)
        if status == 429:
            remedy = "Or wait five minutes. An account has a higher limit than an anonymous user"
            return f"the hub limits your requests ({said})", f"{remedy}: {_log_in()}"
        if status == 402:
            return f"your download allowance is used up ({said})", "Or raise it on the hub."
        if status >= 500:
            return f"the hub has a server error ({said})", "Or try again later."
        return f"the request is refused ({said})", "Or check HF_ENDPOINT and any proxy."
    for one in chain:
        if isinstance(one, OSError) and one.errno in _DISK and _is_of_a_file(one):
            return str(one.strerror), "Or set HF_HOME to a writable folder with enough room."
    if any(isinstance(one, errors.FileMetadataError | InvalidListing) for one in chain):
        return "the answer is not that of a hub", "Or check HF_ENDPOINT and any proxy."
    # The client's own text for a missing file only guesses at its cause.
    first = next((one for one in chain if not isinstance(one, errors.EntryNotFoundError)), error)
    reason = _line(str(first)) or type(first).__name__
    return reason, "Or check the network connection and the free disk space, then try again."


class InvalidListing(Exception):
    """The answer to the request for a repository's files is not such a list."""


def _is_of_a_file(error: OSError) -> bool:
    """Tell a file's error from a firewall's, which has the same numbers."""
    return bool(error.filename) or error.errno not in (errno.EACCES, errno.EPERM)


def _log_in() -> str:
    """Say how to give a token. ``install.py`` does not put the command ``hf`` on the path."""
    if os.environ.get("HF_TOKEN"):
        return "set HF_TOKEN to another token. It overrides a saved login."
    program = "hf" if shutil.which("hf") else f"{quote(sys.executable)} -m huggingface_hub.cli.hf"
    return f"set HF_TOKEN, or log in with: {program} auth login"


def _answer(error: BaseException) -> errors.HfHubHTTPError | None:
    """Find the hub's answer. The client wraps most in an error about the connection."""
    for one in causes(error):
        # Before version 1, a miss in the cache is an HTTP error without a response, and the
        # last of several attempts ends with a plain error of requests.
        if (response := getattr(one, "response", None)) is None:
            continue
        if isinstance(one, errors.HfHubHTTPError):
            return one
        if response.status_code >= 400:
            return errors.HfHubHTTPError(str(one), response=response)
    return None


def _said(answer: errors.HfHubHTTPError) -> str:
    text = _line(answer.server_message or "")
    return f"HTTP {answer.response.status_code}" + (f": {text}" if text else "")


def _line(text: str) -> str:
    return "".join(filter(str.isprintable, " ".join(text.split())))[:300].rstrip(".")
