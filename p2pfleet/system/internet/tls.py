"""The root certificates of every TLS client, and what to do about a certificate that they refuse.

Python's own default is not enough: python.org's build for macOS has no roots, and Windows fetches
a root only when its own verifier needs it. Connections between nodes use no certificate authority.
"""

import os
import ssl
import sys
from typing import NamedTuple

from p2pfleet.system.sockets import causes

# For an OpenSSL that was built for another distribution, or that has its own roots, as in conda.
BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
# The codes of OpenSSL, then of Windows, then of macOS.
_OUT_OF_DATE = (9, 10, 0x800B0101, -67818, -67819)
_OTHER_NAME = (62, 64, 0x800B010F, -67602)


class Distrust(NamedTuple):
    """Why a certificate is refused, as a clause that starts with "its", and the remedy."""

    reason: str
    advice: str


def client_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Return a new context that trusts the system's roots and certifi's, as pip does.

    ``SSL_CERT_FILE`` or ``SSL_CERT_DIR`` replaces the system's verifier with OpenSSL's, which
    reads them.

    Args:
        ca_file: Trust only the authorities in this file.

    Raises:
        OSError: ``ca_file`` cannot be used.
    """
    import certifi

    if ca_file:
        return _openssl_context(ca_file)
    named = os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR")
    context: ssl.SSLContext
    if sys.platform in ("win32", "darwin") and not named:
        import truststore

        context = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.set_default_verify_paths()
    else:
        # Not truststore, which on Linux loads the roots again for every connection.
        context = _openssl_context()
        loaded = os.path.realpath(ssl.get_default_verify_paths().cafile or os.devnull)
        bundles = {os.path.realpath(one) for one in BUNDLES if os.path.isfile(one)}
        for bundle in () if named else sorted(bundles - {loaded}):
            context.load_verify_locations(bundle)
    context.load_verify_locations(certifi.where())
    return context


def _openssl_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Like pip and paho, accept private authorities that omit the key usage, as many do."""
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def client_context_for(url: str) -> ssl.SSLContext:
    """Return the context for one request without redirects.

    Reading the roots takes longer than a plain HTTP request, which gets a context that has none.
    """
    is_plain = url.startswith("http://")
    return ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if is_plain else client_context()


def distrust(
    error: BaseException, operator: str, setting: str = "SSL_CERT_FILE"
) -> Distrust | None:
    """Explain ``error`` if a refused certificate caused it.

    Args:
        error: What a client raised.
        operator: Who can change the server's certificate, such as "the project's owner".
        setting: What names a further certificate authority.
    """
    found = [one for one in causes(error) if isinstance(one, ssl.SSLCertVerificationError)]
    if not found:
        return None
    code = getattr(found[0], "verify_code", None)
    if code in _OUT_OF_DATE:
        return Distrust(
            "its certificate has expired or is not valid yet",
            f"Check this machine's date. If it is right, {operator} must renew the certificate.",
        )
    if code in _OTHER_NAME:
        return Distrust(
            "its certificate is for another name",
            "Check the address, and whether this network asks you to sign in first. Otherwise tell "
            f"{operator}.",
        )
    said = str(getattr(found[0], "verify_message", found[0]))[:200].rstrip(".")
    return Distrust(
        f"its certificate is not trusted on this machine ({said})",
        "If the server or this network has its own certificate authority, name its file in "
        f"{setting}. Otherwise {operator} must serve a publicly trusted certificate and its chain.",
    )
