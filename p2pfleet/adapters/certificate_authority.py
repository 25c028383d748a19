"""Get a certificate from an ACME authority (RFC 8555), through certbot's ``acme`` library."""

import ipaddress
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import Any, Final, Literal, NamedTuple

import requests
from acme import challenges, client, crypto_util, errors, messages
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from josepy.errors import Error as JoseError
from josepy.json_util import encode_b64jose, field
from josepy.jwa import ES256
from josepy.jwk import JWK, JWKEC
from requests.adapters import HTTPAdapter

from p2pfleet import __version__
from p2pfleet.system.internet.tls import client_context
from p2pfleet.system.sockets import causes

REQUEST_S, ORDER_S = 30, 120
_NONCE_TRIES: Final = 4
_ADDRESS_PROFILE: Final = "shortlived"
"""Let's Encrypt certifies IP addresses only under this profile."""

Cause = Literal["unreachable", "limited", "dns", "validation", "refused"]
_CAUSES: Final[dict[str | None, Cause]] = {
    "rateLimited": "limited",
    "serverInternal": "unreachable",
    "badNonce": "unreachable",
    "dns": "dns",
    "connection": "validation",
    "unauthorized": "validation",
    "incorrectResponse": "validation",
}


class AuthorityError(Exception):
    """Why there is no certificate. ``retry_after_s`` is the pause that the authority asked for."""

    def __init__(self, cause: Cause, detail: str, retry_after_s: float = 0.0) -> None:
        super().__init__(" ".join(detail.split())[:300].rstrip("."))
        self.cause, self.retry_after_s = cause, retry_after_s


def new_key() -> bytes:
    """Return a private key for an account or a certificate, in PEM."""
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def is_key(pem: bytes) -> bool:
    """Whether ``pem`` is a key like those of :func:`new_key`."""
    with suppress(ValueError, TypeError):
        return isinstance(serialization.load_pem_private_key(pem, None), ec.EllipticCurvePrivateKey)
    return False


def terms_of(directory: str) -> str:
    """Return the URL of an authority's terms, or ``""``. Raises :class:`AuthorityError`."""
    with _session(directory, None) as acme:
        return str(acme.directory.meta.terms_of_service or "")


def certificate_id(pem: bytes) -> str:
    """Return the name of a chain's first certificate in RFC 9773; empty if it has none."""
    with suppress(ValueError, x509.ExtensionNotFound):
        leaf = x509.load_pem_x509_certificates(pem)[0]
        issuer = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value
        serial = leaf.serial_number.to_bytes(leaf.serial_number.bit_length() // 8 + 1, signed=True)
        if issuer.key_identifier:
            return f"{encode_b64jose(issuer.key_identifier)}.{encode_b64jose(serial)}"
    return ""


class Window(NamedTuple):
    """When to renew, in Unix seconds; when to ask again, or 0; and a page that says why."""

    start: float
    end: float
    retry_after_s: float
    explanation: str


def renewal_window(directory: str, certificate: str) -> Window | None:
    """Ask when to renew the ``certificate`` of this :func:`certificate_id` (RFC 9773).

    The library's ``renewal_time`` hides the window, and draws another time at each call.

    Returns:
        ``None`` if the authority suggests no valid window.

    Raises:
        AuthorityError: The failure may pass soon.
    """
    with _session(directory, None) as acme:
        if not hasattr(acme.directory, "renewalInfo"):
            return None
        url = f"{acme.directory.renewalInfo.rstrip('/')}/{certificate}"
        headers = {"User-Agent": acme.net.user_agent, "Accept": "application/json"}
        answer = acme.net.session.get(url, headers=headers, timeout=REQUEST_S)
    if answer.status_code >= 500:
        raise AuthorityError("unreachable", f"HTTP {answer.status_code}")
    with suppress(ValueError, KeyError, TypeError, OverflowError):
        found = answer.json()
        times = (found["suggestedWindow"][key] for key in ("start", "end"))
        start, end = (datetime.fromisoformat(one).timestamp() for one in times)
        if answer.ok and start < end:
            return Window(start, end, _retry_after_s(answer), str(found.get("explanationURL", "")))
    return None


def issue(
    directory: str,
    account_key: bytes,
    name: str,
    answer: Callable[[str, str], None],
    replaces: str = "",
) -> bytes:
    """Accept the authority's terms, prove control of ``name`` by HTTP-01, and get a certificate.

    Args:
        directory: The authority's URL.
        account_key: The account is created if the authority does not know this key.
        name: The DNS name or IP address to certify.
        answer: Gets a path and the text with which port 80 must answer it.
        replaces: The :func:`certificate_id` of the certificate so far.

    Returns:
        A new private key and its certificate chain, in PEM.

    Raises:
        AuthorityError: The authority cannot be reached, or gives no certificate.
    """
    account = JWKEC.load(account_key)
    with _session(directory, account) as acme:
        try:
            acme.new_account(messages.NewRegistration.from_data(terms_of_service_agreed=True))
        except errors.ConflictError as known:
            body = messages.Registration()
            acme.net.account = messages.RegistrationResource(uri=known.location, body=body)
        key = new_key()
        order = _order(acme, key, name, replaces)
        for authorization in order.authorizations:
            for one in authorization.body.challenges:
                pending = authorization.body.status == messages.STATUS_PENDING
                if pending and isinstance(one.chall, challenges.HTTP01):
                    response, text = one.chall.response_and_validation(account)
                    answer(one.chall.path, text)
                    acme.answer_challenge(one, response)
        deadline = datetime.now() + timedelta(seconds=ORDER_S)  # noqa: DTZ005  (as the library's)
        return key + str(acme.poll_and_finalize(order, deadline).fullchain_pem).encode()


def _order(acme: _Client, key: bytes, name: str, replaces: str) -> messages.OrderResource:
    try:
        request = crypto_util.make_csr(key, ipaddrs=[ipaddress.ip_address(name)])
        offered = _ADDRESS_PROFILE in (acme.directory.meta.profiles or ())
        profile = _ADDRESS_PROFILE if offered else None
    except ValueError:
        request, profile = crypto_util.make_csr(key, [name]), None
    if replaces and hasattr(acme.directory, "renewalInfo"):
        acme.replaces = replaces
        try:
            return acme.new_order(request, profile)
        except errors.Error as error:
            # After a lost order or account, the field is refused for good, in many different words.
            if isinstance(error, messages.Error) and error.code == "rateLimited":
                raise
        acme.replaces = ""
    return acme.new_order(request, profile)


class _Replacement(messages.NewOrder):
    replaces: str = field("replaces")


class _Client(client.ClientV2):
    """Names the certificate that an order ``replaces``, which the library cannot."""

    replaces = ""

    def _post(self, *args: Any, **options: Any) -> requests.Response:
        if self.replaces and isinstance(args[1], messages.NewOrder):
            args = args[0], _Replacement(**args[1], replaces=self.replaces)
        return super()._post(*args, **options)


def _retry_after_s(response: requests.Response) -> float:
    text = response.headers.get("Retry-After", "")
    with suppress(ValueError, OverflowError):
        if text.isdigit():
            return float(text)
        return parsedate_to_datetime(text).timestamp() - time.time()
    return 0.0


class _SystemRoots(HTTPAdapter):
    """Trusts the same authorities as the program's other TLS clients."""

    def init_poolmanager(self, *args: Any, **options: Any) -> None:
        super().init_poolmanager(*args, **options, ssl_context=client_context())


class _Network(client.ClientNetwork):
    """Keeps ``Retry-After``, which the library's errors lack, and tries more than two nonces."""

    retry_after_s = 0.0

    def note(self, response: requests.Response, **_: Any) -> None:
        self.retry_after_s = 0.0 if response.ok else _retry_after_s(response)

    def post(self, *args: Any, **options: Any) -> requests.Response:
        for _ in range(_NONCE_TRIES):
            try:
                return super().post(*args, **options)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(*args, **options)


@contextmanager
def _session(directory: str, account: JWK | None) -> Iterator[_Client]:
    """Yield a client, and turn every failure in the block into an :class:`AuthorityError`."""
    network = _Network(account, alg=ES256, user_agent=f"p2pfleet/{__version__}", timeout=REQUEST_S)
    network.session.hooks["response"].append(network.note)
    try:
        with network.session:
            network.session.mount("https://", _SystemRoots())
            yield _Client(_Client.get_directory(directory, network), network)
    except errors.ValidationError as error:
        failed = [one.error for found in error.failed_authzrs for one in found.body.challenges]
        raise _explained(next(filter(None, failed)), 0.0) from error
    except errors.IssuanceError as error:
        raise _explained(error.error, 0.0) from error
    except messages.Error as error:
        raise _explained(error, network.retry_after_s) from error
    except errors.TimeoutError as error:
        raise AuthorityError("validation", f"it did not decide within {ORDER_S} s") from error
    except OSError as error:
        raise AuthorityError("unreachable", str(causes(error)[-1])) from error
    except (errors.Error, JoseError, ValueError, KeyError, TypeError, AttributeError) as error:
        detail = f"its answer is not ACME ({error or type(error).__name__})"
        raise AuthorityError("unreachable", detail, network.retry_after_s) from error


def _explained(error: messages.Error, retry_after_s: float) -> AuthorityError:
    if not error.typ.startswith("urn:"):
        return AuthorityError("unreachable", "its answer is not ACME", retry_after_s)
    detail = str(error.detail or error.description or error.typ)
    return AuthorityError(_CAUSES.get(error.code, "refused"), detail, retry_after_s)
