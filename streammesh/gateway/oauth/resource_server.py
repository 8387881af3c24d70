"""The gateway as an OAuth resource server: token verification, scopes and protected resource metadata (RFC 9728)."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast

import jwt
from mcp.server.auth.provider import AccessToken, TokenVerifier
from mcp.server.auth.routes import build_resource_metadata_url, create_protected_resource_routes
from pydantic import AnyHttpUrl
from starlette.requests import Request

from streammesh.errors import ConfigError
from streammesh.gateway.callers import ScopedCaller, bearer_token
from streammesh.gateway.oauth import OAuth
from streammesh.gateway.oauth.issuer_keys import IssuerKeys
from streammesh.gateway.paths import path_of
from streammesh.gateway.problems import BadRequest
from streammesh.wire.gateway_calls import HOOK_OWNER

#: A key set is public, so symmetric algorithms would let anyone sign.
ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512", "EdDSA")
CLOCK_SKEW_S = 30
#: PyJWT's own messages can quote the token.
_REASONS: dict[type[Exception], str] = {
    jwt.ExpiredSignatureError: "it has expired",
    jwt.ImmatureSignatureError: "it is not valid yet",
    jwt.InvalidAudienceError: "its audience is not this gateway",
    jwt.InvalidIssuerError: "it comes from a different issuer",
    jwt.MissingRequiredClaimError: "it lacks one of the claims exp, iss and aud",
    jwt.InvalidSignatureError: "it is not signed with one of the issuer's keys",
}


def _invalid(reason: str) -> BadRequest:
    return BadRequest(401, f"the token is invalid, because {reason}; get a new access token", "invalid_token")


class JwtVerifier(TokenVerifier):
    """Verifies JWT access tokens. It raises BadRequest instead of returning None, so that callers learn the reason."""

    def __init__(self, issuer: str, audience: str | Sequence[str], keys: IssuerKeys) -> None:
        self._issuer, self._audience, self._keys = issuer, audience, keys

    async def verify_token(self, token: str) -> AccessToken:
        try:
            claims = await self._claims(token)
        except jwt.PyJWTError as error:
            raise _invalid(_REASONS.get(type(error), "it is not a well-formed JWT")) from None
        granted = claims.get("scope", claims.get("scp"))
        scopes = granted.split() if isinstance(granted, str) else granted if isinstance(granted, list) else []
        client = str(claims.get("client_id", ""))
        return AccessToken(token=token, client_id=client, scopes=[str(scope) for scope in scopes], claims=claims)

    async def _claims(self, token: str) -> dict[str, Any]:
        header = jwt.get_unverified_header(token)
        algorithm = header.get("alg")
        for key in await self._keys.find(header.get("kid")) if algorithm in ALGORITHMS else ():
            if key.get("alg", algorithm) == algorithm:
                with suppress(jwt.InvalidSignatureError, jwt.InvalidKeyError, jwt.PyJWKError):
                    return jwt.decode(
                        token,
                        jwt.PyJWK(key, algorithm),
                        ALGORITHMS,
                        {"require": ["exp", "iss", "aud"]},
                        audience=self._audience,
                        issuer=self._issuer,
                        leeway=CLOCK_SKEW_S,
                    )
        raise jwt.InvalidSignatureError


class ResourceServer:
    """Identifies the callers of the gateway at ``url``. Its ``routes`` tell clients where to get a token."""

    def __init__(self, settings: OAuth, url: str, name: str, *, other_tokens: bool = False) -> None:
        if not url:
            raise ConfigError("OAuth needs the gateway's public URL, which tokens name; set --public-url or url=")
        self._settings, self._url, self._other_tokens = settings, url, other_tokens
        self.keys = IssuerKeys(settings)
        audience = settings.audience or (url, f"{url}/", f"{url}/mcp", f"{url}/mcp/")
        self._verifier = JwtVerifier(settings.issuer, audience, self.keys)
        # Clients compare these URLs exactly, and `AnyHttpUrl(…)` would append a slash to a bare host.
        issuer, *resources = cast(list[AnyHttpUrl], [settings.issuer, url, f"{url}/mcp"])
        self.routes = [
            route
            for resource in resources
            for route in create_protected_resource_routes(resource, [issuer], [*settings.scopes] or None, name)
        ]

    async def identify(self, request: Request) -> ScopedCaller | None:
        """Return the caller, or None if the request has no access token. Raises BadRequest."""
        if not (token := bearer_token(request)):
            return None
        if self._other_tokens and token.count(".") != 2:
            return None  # It is probably a mistyped static token, so an error about JWTs would mislead.
        access, scopes = await self._verifier.verify_token(token), self._settings.scopes
        claims = access.claims or {}
        patterns = tuple(pattern for scope in access.scopes for pattern in scopes.get(scope, ())) if scopes else ("*",)
        if not patterns:
            raise BadRequest(403, f"the token needs one of these scopes: {' '.join(scopes)}", "insufficient_scope")
        name = claims.get(self._settings.name_claim)
        if isinstance(name, str) and not name.startswith(HOOK_OWNER):
            with suppress(ConfigError):
                return ScopedCaller(name, patterns, claims)
        raise _invalid(f"its claim {self._settings.name_claim} is missing or cannot be a caller's name")

    def challenge(self, request: Request, error: str) -> str:
        """Return the value of ``WWW-Authenticate``."""
        resource = AnyHttpUrl(self._url + ("/mcp" if path_of(request.scope) == "/mcp" else ""))
        metadata, scopes = build_resource_metadata_url(resource), " ".join(self._settings.scopes)
        parameters = {"error": error, "resource_metadata": metadata, "scope": scopes}
        return "Bearer " + ", ".join(f'{name}="{value}"' for name, value in parameters.items() if value)
