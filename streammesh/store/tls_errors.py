"""Says what is wrong with the TLS of a connection: such a mistake does not pass by itself."""

from __future__ import annotations

import ssl

__all__ = ["tls_mistake"]


#: Text of OpenSSL -> the cause and the cure.
_SAID = {
    "not valid for": "its certificate is for another name than the URL's: use the name that it has, or "
    "ssl_check_hostname=false",
    "Hostname mismatch": "its certificate is for another name than the URL's: use the name that it has, or "
    "ssl_check_hostname=false",
    "has expired": "its certificate has expired: renew it",
    "CERTIFICATE_VERIFY_FAILED": "its certificate is not signed by an authority that this machine trusts: add "
    "ssl_ca_certs=/path/ca.crt to the URL. If your provider publishes no CA file, ssl_cert_reqs=none turns the check "
    "off, but then anyone on the network path can impersonate the server",
    "CERTIFICATE_REQUIRED": "it wants a certificate of the client: ssl_certfile=…&ssl_keyfile=… in the URL",
    "UNKNOWN_CA": "it does not trust the client's certificate (ssl_certfile): have it signed by the server's authority",
    "KEY_VALUES_MISMATCH": "ssl_certfile and ssl_keyfile in the URL do not belong together",
    "WRONG_VERSION_NUMBER": "it does not speak TLS at this port: use redis://, or its TLS port",
}


def tls_mistake(error: BaseException) -> str:
    """The cause and the cure, where the error comes from a mistake in certificates, keys or ports; else ''."""
    found: BaseException | None = error
    while found is not None and not isinstance(found, ssl.SSLError):
        found = found.__cause__ or found.__context__
    said = str(found) if found is not None else ""
    return next((cure for word, cure in _SAID.items() if word in said), "")
