"""Test the timing of a host's certificate requests. The authority is a fake, or on loopback."""

from __future__ import annotations

import datetime
import json
import time
from contextlib import suppress
from email.utils import formatdate

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from p2pfleet.adapters import certificate_authority as authority
from p2pfleet.adapters.certificate_authority import AuthorityError
from p2pfleet.config.page import PageConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.project.web import tls_certificate as certificate
from p2pfleet.node.project.web.tls_certificate import Renewal
from tests.support.cli.projects import reply, site

__all__ = ["site"]
DAY, START = 86_400, 1_800_000_000


def issued(start, lifetime_s):
    pem = authority.new_key()
    key, name = serialization.load_pem_private_key(pem, None), x509.Name.from_rfc4514_string("CN=a")
    first, last = (
        datetime.datetime.fromtimestamp(one, datetime.UTC) for one in (start, start + lifetime_s)
    )
    built = x509.CertificateBuilder(name, name, key.public_key(), 0x87654321, first, last)
    issuer = bytes.fromhex("69885B6B87464041E1B37B847BA0AE2CDE01C8D4")
    built = built.add_extension(x509.AuthorityKeyIdentifier(issuer, None, None), critical=False)
    return pem + built.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


class World:
    """A clock and an authority. Each step is by a new ``Renewal``, as after a restart."""

    def __init__(self, folder):
        self.folder, self.now, self.asked = folder, START, []
        self.error, self.lifetime_s, self.behind_s = None, 90 * DAY, 0
        self.page = PageConfig(url="https://localhost", acme="https://ca.invalid/staging")
        self.window, self.looked, self.replaced = None, [], []

    def renewal_window(self, *_):
        self.looked.append(self.now - START)
        if isinstance(self.window, Exception):
            raise self.window
        return self.window

    def issue(self, *arguments):
        self.replaced.append(arguments[-1])
        self.asked.append(self.now - START)
        if self.error:
            raise self.error
        return issued(self.now - self.behind_s, self.lifetime_s)

    @property
    def renewal(self):
        return Renewal(self.folder, self.page, lambda: self.now)

    def run(self, seconds, every_s, hurried=False):
        for _ in range(seconds // every_s):
            if hurried:
                self.renewal.hurry()
            self.renewal.step(print, None)
            self.now += every_s


@pytest.fixture
def world(tmp_path, monkeypatch):
    found = World(tmp_path)
    monkeypatch.setattr(authority, "issue", found.issue)
    monkeypatch.setattr(authority, "renewal_window", found.renewal_window)
    return found


@pytest.mark.parametrize(("days", "asked"), [(90, [0, 60, 120]), (6, [0, 3, 6])])
def test_a_certificate_is_renewed_by_its_lifetime(world, days, asked):
    world.lifetime_s = days * DAY
    world.run((asked[-1] + 1) * DAY, DAY)
    assert (world.asked, world.renewal.trouble()) == ([one * DAY for one in asked], None)


@pytest.mark.parametrize("hurried", [False, True])
def test_failed_validations_stay_within_the_limit_across_restarts(world, hurried):
    world.error = AuthorityError("validation", "timeout")
    world.run(3600, 60, hurried)
    # Let's Encrypt allows five at once, and one more every 12 minutes.
    assert all(number < 5 + at // 720 for number, at in enumerate(world.asked))
    assert world.asked[1] == (60 if hurried else 120)
    assert "port 80" in world.renewal.trouble()[1]
    world.error = None
    world.run(DAY, 3600)
    assert (world.renewal.validity() is not None, world.renewal.trouble()) == (True, None)


def test_not_even_the_owner_asks_before_retry_after(world):
    world.error = AuthorityError("limited", "too many certificates", 2 * DAY)
    world.run(3 * DAY, DAY // 2, hurried=True)
    assert world.asked == [0, 2 * DAY]
    assert "rate limit" in world.renewal.trouble()[1]


def test_a_failed_renewal_keeps_the_certificate_and_says_when_it_ends(world):
    world.run(60 * DAY, 60 * DAY)
    valid, world.error = world.renewal.validity(), AuthorityError("unreachable", "refused")
    world.run(600, 60)
    assert (world.renewal.validity(), len(world.asked)) == (valid, 4)
    assert f"ends {certificate.moment(valid.end)}" in world.renewal.trouble()[0]


def test_another_authority_gives_another_certificate_at_once(world):
    world.run(60, 60)
    world.page = PageConfig(url="https://localhost", acme="https://ca.invalid/production")
    world.run(120, 60)
    assert world.asked == [0, 60]


@pytest.mark.parametrize("damage", [b"", b"}", b"-----BEGIN CERTIFICATE-----\nAAAA"])
def test_damaged_files_are_replaced(world, damage):
    world.run(60, 60)
    for file in world.renewal.file.parent.iterdir():
        file.write_bytes(damage)
    world.run(120, 60)
    assert (world.asked, world.renewal.validity().start) == ([0, 60], START + 60)


@pytest.mark.parametrize(("full", "most"), [("certificate.pem", 3), ("attempts.json", 0)])
def test_a_full_disk_does_not_lead_to_one_order_after_another(world, monkeypatch, full, most):
    write = certificate.replace_file

    def replace_file(path, data):
        if path.name == full:
            raise OSError(28, "No space left on device")
        write(path, data)

    monkeypatch.setattr(certificate, "replace_file", replace_file)
    for world.now in range(START, START + 600, 30):
        with suppress(P2pfleetError):
            world.renewal.step(print, None)
    assert len(world.asked) == most
    assert not most or "disk" in " ".join(world.renewal.trouble())


def test_a_clock_that_is_far_ahead_does_not_either(world):
    world.behind_s = 365 * DAY
    world.run(600, 30)
    assert (len(world.asked), "date" in world.renewal.trouble()[1]) == (3, True)


def test_the_authority_is_not_asked_while_port_80_is_not_served(world):
    world.renewal.step(print, P2pfleetError("port 80 is taken.", "Stop it."))
    assert (world.asked, "Stop it." in world.renewal.trouble()[1]) == ([], True)


@pytest.mark.parametrize("as_date", [False, True])
def test_retry_after_is_read_from_the_authoritys_answer(site, as_date):
    problem = {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too many\nrequests"}
    after = formatdate(time.time() + 7200, usegmt=True) if as_date else "7200"
    site.answer = lambda one: reply(
        one, json.dumps(problem).encode(), 429, **{"Retry-After": after}
    )
    with pytest.raises(AuthorityError, match="too many requests") as raised:
        authority.issue(site.url, authority.new_key(), "a.example.org", print)
    assert (raised.value.cause, raised.value.retry_after_s) == ("limited", pytest.approx(7200, 0.1))


@pytest.mark.parametrize("body", [b"<html>", b"[]", b"{}"])
def test_an_answer_that_is_not_acme_is_an_outage(site, body):
    site.body = body
    with pytest.raises(AuthorityError) as raised:
        authority.issue(site.url, authority.new_key(), "a.example.org", print)
    assert raised.value.cause == "unreachable"


def test_a_renewal_that_leaves_no_record_is_reported_as_overdue(world):
    world.run(60 * DAY, 60 * DAY)
    assert world.renewal.trouble() is None
    world.now += 3600
    assert "overdue" in world.renewal.trouble()[0]


RFC_ID = "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"
RFC_WINDOW = {"start": "2025-01-02T04:00:00Z", "end": "2025-01-03T04:00:00Z"}


def test_a_certificate_is_named_as_in_the_example_of_rfc_9773():
    assert authority.certificate_id(issued(START, DAY)) == RFC_ID


@pytest.mark.parametrize(
    ("status", "window", "expected"),
    [
        (200, RFC_WINDOW, (1_735_790_400, 1_735_876_800, 21_600, "")),
        (200, RFC_WINDOW | {"end": RFC_WINDOW["start"]}, None),
        (200, {"start": 1}, None),
        (404, RFC_WINDOW, None),
        (521, RFC_WINDOW, "unreachable"),
    ],
)
def test_renewal_information_is_read(site, status, window, expected):
    def answer(one):
        assert one.headers["User-Agent"].startswith("p2pfleet/")
        if one.path != f"/info/{RFC_ID}":
            return reply(one, json.dumps({"renewalInfo": f"{site.url}/info"}).encode())
        body = json.dumps({"suggestedWindow": window}).encode()
        return reply(one, body, status, **{"Retry-After": "21600"})

    site.answer = answer
    try:
        found = authority.renewal_window(site.url, RFC_ID)
    except AuthorityError as error:
        found = error.cause
    assert found == expected


@pytest.mark.parametrize(("suggested", "renewed"), [(10, 10), (70, 70), (200, 81)])
def test_the_authoritys_window_decides_unless_it_is_too_late(world, suggested, renewed):
    world.window = authority.Window(START + suggested * DAY - 60, START + suggested * DAY, 0, "")
    for day in (0, 1, renewed - 1, renewed):
        world.now = START + day * DAY
        world.run(1, 1)
    assert (world.asked, world.replaced) == ([0, renewed * DAY], ["", RFC_ID])


def test_an_authority_that_always_says_now_does_not_cause_order_after_order(world):
    world.window = authority.Window(1, 2, 0, "")
    world.run(8 * 3600, 3600)
    assert world.asked == [0, 3600, 7 * 3600]


@pytest.mark.parametrize(("told_s", "pause_s"), [(1, 60), (0, 21_600), (9 * DAY, DAY // 2)])
def test_the_window_is_fetched_again_within_limits_and_its_time_drawn_once(world, told_s, pause_s):
    world.window = authority.Window(START + 50 * DAY, START + 60 * DAY, told_s, "")
    world.run(pause_s, pause_s // 2)
    due = world.renewal.due_at(world.renewal.validity())
    world.run(pause_s, pause_s // 2)
    assert world.looked == [pause_s // 2, pause_s * 3 // 2]
    assert world.renewal.due_at(world.renewal.validity()) == due


def test_missing_renewal_information_is_retried_and_is_no_trouble(world):
    world.window = AuthorityError("unreachable", "HTTP 503")
    world.run(4800, 120)
    assert (world.looked, world.renewal.trouble()) == ([120, 240, 480, 960, 1920], None)
    world.now += 100 * DAY
    world.run(1, 1)
    assert (len(world.looked), len(world.asked)) == (5, 2), "none for an expired certificate"
