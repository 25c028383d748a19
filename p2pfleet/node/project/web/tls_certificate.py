"""Keep a page's certificate: when to ask the authority for one, and what to say if that fails.

The page's process calls :meth:`Renewal.step`. The node and ``project host`` read its files.
"""

import hashlib
import logging
import random
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from p2pfleet.config.page import PageConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.rules.subnets import parse_host
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.node.data_dir import make_folder
from p2pfleet.system.clocks import utc_text

log = logging.getLogger(__name__)

LETS_ENCRYPT: Final = "https://acme-v02.api.letsencrypt.org/directory"
LETS_ENCRYPT_TERMS: Final = "https://letsencrypt.org/repository/"
HTTP_PORT: Final = 80
LOCAL_RETRY_S: Final = 60.0
"""The pause after a failure that the authority has not seen."""
FIRST_RETRY_S, LONGEST_RETRY_S, OUTAGE_RETRY_S = 120.0, 6 * 3600.0, 900.0
FREE_FAILURES, FAILURE_EVERY_S = 4, 900.0
"""Let's Encrypt allows five failed validations an hour. Not even the owner may ask faster."""
RETRY_AFTER_MAX_S: Final = 8 * 86_400.0
SHORT_LIVED_S: Final = 10 * 86_400.0
ASK_MIN_S, ASK_S, ASK_MAX_S = 60.0, 6 * 3600.0, 12 * 3600.0
"""The pause between requests for renewal information. Let's Encrypt wants two a day or more."""
ASK_RETRIES: Final = 4
OVERDUE_S: Final = 900.0


class Attempts(msgspec.Struct, frozen=True):
    """The attempts since the last certificate. Times are Unix seconds.

    Attributes:
        retry_at: When to try again. ``project host`` brings it forward to ``not_before``.
        problem: Why the last attempt failed; empty while one is under way.
        outages: Attempts in a row that did not reach the authority. They are no ``failures``.
    """

    failures: int = 0
    retry_at: float = 0.0
    not_before: float = 0.0
    problem: str = ""
    remedy: str = ""
    outages: int = 0


class Schedule(msgspec.Struct, frozen=True):
    """What the authority suggests for the certificate that ``ends`` then (RFC 9773).

    Attributes:
        renew_at: A random time in the ``window``.
        not_before: Keeps an authority that always says "now" from causing order after order.
        outages: The requests in a row that failed for a reason that may pass.
    """

    ends: float
    not_before: float = 0.0
    window: tuple[float, float] | None = None
    renew_at: float = 0.0
    ask_at: float = 0.0
    outages: int = 0


class Validity(NamedTuple):
    """A certificate's first and last moment, in Unix seconds."""

    start: float
    end: float

    @property
    def renew_at(self) -> float:
        """After two thirds of its lifetime, or half of a short one."""
        lifetime_s = self.end - self.start
        return self.start + lifetime_s * (1 / 2 if lifetime_s < SHORT_LIVED_S else 2 / 3)


class Renewal:
    """The certificate of the ``page`` of the node in ``folder``.

    Each authority and name has a folder of its own, so that a change of either starts afresh.
    """

    def __init__(
        self, folder: Path, page: PageConfig, now: Callable[[], float] = time.time
    ) -> None:
        self.name, self._directory = urlsplit(page.certified_url).hostname or "", page.acme
        self._who = "host" if page.url else "node"
        digest = hashlib.sha256(f"{page.acme} {self.name}".encode()).hexdigest()
        self._folder, self._now = folder / "acme" / digest[:16], now
        self.file = self._folder / "certificate.pem"
        """The key and the chain in one file, so that they are replaced together."""

    def validity(self) -> Validity | None:
        """Return that of the stored certificate; ``None`` if there is none that TLS can use."""
        from cryptography import x509

        with suppress(OSError, ValueError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(self.file, password="")
            leaf = x509.load_pem_x509_certificates(self.file.read_bytes())[0]
            return Validity(
                leaf.not_valid_before_utc.timestamp(), leaf.not_valid_after_utc.timestamp()
            )
        return None

    def attempts(self) -> Attempts:
        """Return the stored attempts. A damaged file counts as none."""
        with suppress(OSError, msgspec.MsgspecError):
            found = msgspec.json.decode(
                (self._folder / "attempts.json").read_bytes(), type=Attempts
            )
            if found.retry_at <= self._now() + RETRY_AFTER_MAX_S:  # else the clock was wrong
                return found
        return Attempts()

    def due_at(self, valid: Validity) -> float:
        """Return when to renew: as the authority suggests, but with a tenth of the time left."""
        plan = self._schedule(valid)
        if plan.window is None:
            return valid.renew_at
        return min(max(plan.renew_at, plan.not_before), valid.end - (valid.end - valid.start) / 10)

    def problem(self) -> str:
        """Return why the host lacks a certificate or has not renewed it; empty if all is well."""
        valid = self.validity()
        # A full disk, or a page's process that does not run, leaves no record of an attempt.
        late = valid is not None and self._now() > min(self.due_at(valid) + OVERDUE_S, valid.end)
        return self.attempts().problem or ("its renewal is overdue" if late else "")

    def hurry(self) -> None:
        """Try again as soon as the authority's limits allow."""
        found = self.attempts()
        if found.not_before <= self._now():
            found = replace(found, problem="", remedy="")
        if found != Attempts():
            self._save(replace(found, retry_at=found.not_before))

    def trouble(self) -> tuple[str, str] | None:
        """Return what is wrong and the remedy, if there is a :meth:`problem`."""
        found, valid = self.attempts(), self.validity()
        if not (problem := self.problem()):
            return None
        if valid is None:
            state = f"{self.name} has no certificate yet"
        elif valid.end < self._now():
            state = f"The certificate of {self.name} expired at {moment(valid.end)}"
        else:
            state = f"The certificate of {self.name} is not renewed, and ends {moment(valid.end)}"
        if not found.problem:
            return f"{state}: {problem}.", f"Check that the {self._who} runs and its disk has room."
        again = f"The {self._who} tries again at {moment(found.retry_at)}"
        if self._who == "host" and found.not_before <= self._now():
            again += ", or when you repeat 'p2pfleet project host'"
        return f"{state}: {found.problem}.", f"{found.remedy} {again}."

    def step(self, answer: Callable[[str, str], None], obstacle: P2pfleetError | None) -> None:
        """Get a certificate if one is due and the pause after a failure is over. Blocks.

        Args:
            answer: Makes port 80 answer a path with a text.
            obstacle: Why port 80 is not served, if so.

        Raises:
            P2pfleetError: The files cannot be written. The authority is then not asked again.
        """
        before, valid, now = self.attempts(), self.validity(), self._now()
        if valid is not None and now < valid.end:
            with suppress(P2pfleetError):  # a full disk matters only once a renewal is due
                self._ask(self._schedule(valid))
        if valid is not None and self._now() < self.due_at(valid):
            if before != Attempts():
                self._save(Attempts())
            return
        if now < before.retry_at:
            return
        if obstacle := obstacle or self._unresolved():
            after = replace(before, retry_at=now + LOCAL_RETRY_S)
            after = replace(after, problem=obstacle.message.rstrip("."), remedy=obstacle.advice)
        else:
            after = self._attempt(before, answer)
        self._save(after)

    def _schedule(self, valid: Validity) -> Schedule:
        with suppress(OSError, msgspec.MsgspecError):
            stored = (self._folder / "schedule.json").read_bytes()
            if (found := msgspec.json.decode(stored, type=Schedule)).ends == valid.end:
                return found
        return Schedule(valid.end)

    def _id(self) -> str:
        from p2pfleet.adapters.certificate_authority import certificate_id

        with suppress(OSError):
            return certificate_id(self.file.read_bytes())
        return ""

    def _ask(self, before: Schedule) -> None:
        """Fetch the renewal information if that is due. The last window outlasts a failure."""
        from p2pfleet.adapters import certificate_authority as authority

        now = self._now()
        if now < before.ask_at <= now + ASK_MAX_S or not (name := self._id()):
            return
        self._save(after := replace(before, ask_at=now + ASK_S, outages=0))
        try:
            found = authority.renewal_window(self._directory, name)
        except authority.AuthorityError:
            if before.outages < ASK_RETRIES:
                ask_at = now + _pause_s(before.outages)
                self._save(replace(before, ask_at=ask_at, outages=before.outages + 1))
            return
        if found is None:
            return
        if (window := (found.start, found.end)) != before.window:
            renew_at = max(now, random.uniform(*window))  # noqa: S311
            after = replace(after, window=window, renew_at=renew_at)
            if found.explanation:
                log.warning(
                    "the authority explains the time of renewal at %.300a", found.explanation
                )
        pause_s = min(max(found.retry_after_s or ASK_S, ASK_MIN_S), ASK_MAX_S)
        self._save(replace(after, ask_at=now + pause_s))

    def _unresolved(self) -> P2pfleetError | None:
        try:
            socket.getaddrinfo(self.name, HTTP_PORT)
        except OSError:
            return P2pfleetError("the name is not in the DNS", self._remedy("dns"))
        return None

    def _attempt(self, before: Attempts, answer: Callable[[str, str], None]) -> Attempts:
        from p2pfleet.adapters import certificate_authority as authority

        # Saved first: neither a crash nor a full disk may lead to one order after another.
        failed = self._failed(before)
        self._save(failed)
        account = self._folder / "account.key"
        with os_errors_explained(self._folder):
            if not (account.exists() and authority.is_key(account.read_bytes())):
                replace_file(account, authority.new_key())
            key = account.read_bytes()
        replaces = self._id()
        try:
            pem = authority.issue(self._directory, key, self.name, answer, replaces)
        except authority.AuthorityError as error:
            said, now = f"the authority says: {error}", self._now()
            if error.cause == "unreachable":  # it counts against no limit
                said = f"the authority at {self._directory} cannot be used: {error}"
                retry_at = now + min(_pause_s(before.outages), OUTAGE_RETRY_S)
                failed = replace(before, retry_at=retry_at, outages=before.outages + 1)
            pause_s = error.retry_after_s or (3600.0 if error.cause == "limited" else 0.0)
            if pause_s > 0:
                until = now + min(pause_s, RETRY_AFTER_MAX_S)
                failed = replace(failed, not_before=until, retry_at=max(until, failed.retry_at))
            return replace(failed, problem=said, remedy=self._remedy(error.cause))
        try:
            with os_errors_explained(self.file):
                replace_file(self.file, pem)
        except P2pfleetError as error:
            return replace(failed, problem=error.message.rstrip("."), remedy=error.advice)
        valid = self.validity()
        if valid is None or valid.renew_at <= self._now():
            problem = "the new certificate is unusable, or already old by this machine's clock"
            return replace(failed, problem=problem, remedy="Check this machine's date.")
        log.info("%s has a new certificate, until %s", self.name, moment(valid.end))
        self._save(Schedule(valid.end, min(self._now() + ASK_S, valid.renew_at) if replaces else 0))
        return Attempts()

    def _failed(self, before: Attempts) -> Attempts:
        now, failures = self._now(), before.failures + 1
        least_s = FAILURE_EVERY_S if failures >= FREE_FAILURES else 0.0
        return Attempts(failures, now + max(_pause_s(before.failures), least_s), now + least_s)

    def _remedy(self, cause: str) -> str:
        records = f"the A record of {self.name}, and any AAAA record,"
        leads = f"{self.name} leads" if parse_host(self.name) else f"{records} lead"
        return {
            "dns": f"At your DNS provider, point {records} at this machine.",
            "validation": (
                f"Open TCP port {HTTP_PORT} in this machine's and its provider's firewall, and "
                f"check that {leads} to this machine."
            ),
            "limited": "That is a rate limit, which passes by itself.",
            "unreachable": "Check that this machine can make outgoing HTTPS connections.",
        }.get(cause, "Correct that, or use another authority (--acme-directory) or --behind-proxy.")

    def _save(self, state: Attempts | Schedule) -> None:
        name = "attempts.json" if isinstance(state, Attempts) else "schedule.json"
        make_folder(self._folder)
        with os_errors_explained(self._folder):
            replace_file(self._folder / name, msgspec.json.encode(state))


def _pause_s(earlier: int) -> float:
    return min(FIRST_RETRY_S * 2.0 ** min(earlier, 16), LONGEST_RETRY_S)


def moment(unix_s: float) -> str:
    """Format a time for a person."""
    return utc_text(int(unix_s * 1000))
