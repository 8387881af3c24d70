"""Explains TLS misconfigurations, which retrying cannot fix."""

from __future__ import annotations

import ssl

__all__ = ["tls_mistake"]


_WRONG_HOST = (
    "its certificate does not match the hostname in the URL: use the certificate's hostname, or set "
    "ssl_check_hostname=false"
)
#: Part of an OpenSSL message -> the cause and the fix.
_HINTS = {
    "not valid for": _WRONG_HOST,
    "Hostname mismatch": _WRONG_HOST,
    "has expired": "its certificate has expired: renew it",
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not signed by an authority that this machine trusts: add "
    "ssl_ca_certs=/path/ca.crt to the URL. If your provider publishes no CA file, ssl_cert_reqs=none turns the check "
    "off, but then anyone on the network path can impersonate the server",
    "CERTIFICATE_REQUIRED": "it requires a client certificate: add ssl_certfile=…&ssl_keyfile=… to the URL",
    "UNKNOWN_CA": "it does not trust the client's certificate (ssl_certfile): have it signed by the server's authority",
    "KEY_VALUES_MISMATCH": "ssl_certfile and ssl_keyfile in the URL do not match",
    "WRONG_VERSION_NUMBER": "it does not use TLS on this port: use redis://, or its TLS port",
}


def tls_mistake(error: BaseException) -> str:
    """Return the cause and fix if the error comes from a wrong certificate, key or port. Otherwise return ''."""
    found: BaseException | None = error
    while found is not None and not isinstance(found, ssl.SSLError):
        found = found.__cause__ or found.__context__
    message = str(found) if found is not None else ""
    return next((hint for fragment, hint in _HINTS.items() if fragment in message), "")
