"""The settings of a gateway that accepts OAuth access tokens. Only the submodules need the ``mcp`` extra."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from urllib.parse import urlsplit

from streammesh.errors import ConfigError
from streammesh.web.access import is_loopback


@dataclass(frozen=True, slots=True)
class OAuth:
    """Makes a `Gateway` accept the JWT access tokens of ``issuer``. Requires the ``mcp`` extra.

    - ``audience``: the accepted values of ``aud``. The default is the gateway's URL, with or without ``/mcp``.
    - ``jwks_url``: the URL of the issuer's key set. The default comes from the issuer's metadata.
    - ``scopes``: maps each scope to the patterns of the names that it allows. If empty, a token allows all names.
    - ``name_claim``: the claim that names the caller.
    """

    issuer: str
    _: KW_ONLY
    audience: str | Sequence[str] = ()
    jwks_url: str = ""
    scopes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    name_claim: str = "sub"

    def __post_init__(self) -> None:
        check_secure(self.issuer, "OAuth issuer")
        if self.jwks_url:
            check_secure(self.jwks_url, "key set URL")
        for scope, patterns in self.scopes.items():
            if not re.fullmatch(r"[!#-\[\]-~]+", scope) or isinstance(patterns, str) or not patterns:
                raise ConfigError(
                    f"invalid OAuth scope {scope!r}: expected a name without spaces or quotes, and a list of patterns, "
                    "such as {'orders': ['refund*']}"
                )


def check_secure(url: str, what: str) -> None:
    """Raise ConfigError if signing keys from ``url`` could be replaced on their way."""
    try:
        parts = urlsplit(url)
    except ValueError:
        parts = urlsplit("")
    if not parts.hostname or not (parts.scheme == "https" or (parts.scheme == "http" and is_loopback(parts.hostname))):
        raise ConfigError(f"invalid {what} {url!r}; expected an https URL, or an http URL on loopback")
