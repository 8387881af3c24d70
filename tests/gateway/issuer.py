"""An OAuth authorization server on loopback, at which the user ada is always signed in."""

import time
from urllib.parse import parse_qsl, urlencode

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from starlette.responses import JSONResponse, RedirectResponse, Response
from starlette.routing import Route, Router

NEW_KEY = {
    "ES256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "RS256": lambda: rsa.generate_private_key(65537, 2048),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
}


def signing_key(key, algorithm):
    """Return the key and algorithm for `jwt.encode`, which deprecates bare keys."""
    return jwt.PyJWK(jwt.get_algorithm_by_name(algorithm).to_jwk(key, as_dict=True), algorithm), algorithm


class Issuer:
    def __init__(self, url):
        self.url, self.keys, self.fetches, self.available = url, {}, 0, True
        self.add_key("first")
        self.app = Router(
            [
                Route("/.well-known/oauth-authorization-server", self._metadata),
                Route("/keys", self._key_set),
                Route("/register", self._register, methods=["POST"]),
                Route("/authorize", self._authorize),
                Route("/token", self._exchange, methods=["POST"]),
            ]
        )

    def add_key(self, id, algorithm="ES256"):
        self.keys[id] = NEW_KEY[algorithm](), algorithm

    def token(self, aud, key="first", kid=None, **claims):
        """Sign a token. A claim that is None is left out."""
        claims = {"iss": self.url, "aud": aud, "sub": "ada", "exp": int(time.time()) + 3600, **claims}
        present = {name: value for name, value in claims.items() if value is not None}
        return jwt.encode(present, *signing_key(*self.keys[key]), headers={"kid": kid or key})

    async def _metadata(self, request):
        return JSONResponse(
            {
                "issuer": self.url,
                "jwks_uri": f"{self.url}/keys",
                "registration_endpoint": f"{self.url}/register",
                "authorization_endpoint": f"{self.url}/authorize",
                "token_endpoint": f"{self.url}/token",
                "response_types_supported": ["code"],
                "code_challenge_methods_supported": ["S256"],
                "token_endpoint_auth_methods_supported": ["none"],
            }
        )

    async def _key_set(self, request):
        self.fetches += 1
        keys = [
            {"kid": id, **jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)}
            for id, (key, algorithm) in self.keys.items()
        ]
        return JSONResponse({"keys": keys}) if self.available else Response(status_code=502)

    async def _register(self, request):
        return JSONResponse({**await request.json(), "client_id": "host", "token_endpoint_auth_method": "none"}, 201)

    async def _authorize(self, request):
        # The token has only the audience and scopes that the client has discovered.
        query = request.query_params
        code = self.token(query["resource"], scope=query["scope"])
        return RedirectResponse(f"{query['redirect_uri']}?{urlencode({'code': code, 'state': query['state']})}", 302)

    async def _exchange(self, request):
        code = dict(parse_qsl((await request.body()).decode()))["code"]
        return JSONResponse({"access_token": code, "token_type": "Bearer", "expires_in": 3600})
