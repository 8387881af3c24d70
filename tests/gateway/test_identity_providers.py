"""The provider table of the deployment guide, against imitations of each provider's tokens on loopback."""

import logging
import re
from pathlib import Path

import pytest
from starlette.routing import Route

from streammesh.cli.commands import serve as serve_module
from streammesh.web.server import listen, served
from tests.gateway.issuer import Issuer
from tests.gateway.test_oauth import PUBLIC, status
from tests.support.eventually import eventually

GUIDE = Path(__file__).parents[2] / "docs" / "gateway" / "deployment.md"
API, CLIENT = "orders.example.test", "shop"
#: The claims of an access token that a client has requested for an API.
SHAPES = {
    "Auth0": lambda api, client, scopes, roles: {
        "aud": [api, "https://tenant.example.test/userinfo"],
        "azp": client,
        "sub": "auth0|17",
        "scope": " ".join(["openid", *scopes]),
        "permissions": roles,
    },
    "Okta": lambda api, client, scopes, roles: {
        "aud": "api://default",
        "cid": client,
        "scp": ["openid", *scopes],
        "groups": ["Everyone", *roles],
    },
    "Keycloak": lambda api, client, scopes, roles: {
        "aud": [api, "account"],
        "azp": client,
        "scope": " ".join(["profile", *scopes]),
        "realm_access": {"roles": ["support"]},
        "resource_access": {api: {"roles": roles}, "account": {"roles": ["support"]}},
    },
    "Cognito": lambda api, client, scopes, roles: {
        "aud": None,
        "client_id": client,
        "token_use": "access",
        "scope": " ".join(scopes) or "aws.cognito.signin.user.admin",
        "cognito:groups": roles or None,
    },
    "Entra ID": lambda api, client, scopes, roles: {
        "aud": api,
        "azp": client,
        "ver": "2.0",
        "scp": " ".join(scopes) or None,
        "roles": roles or None,
    },
}


class Provider:
    """An issuer at the path that the guide gives, and the guide's options for it."""

    def __init__(self, name, host, gateways):
        row = re.search(rf"^\| {name} \|.*", GUIDE.read_text(), re.MULTILINE)[0]
        url, options, *for_scopes, claim = re.findall("`(.*?)`", row.replace("API", API).replace("CLIENT", CLIENT))
        path = "/" + url.split("/", 3)[3]
        self.options = options.split()
        self.scopes = ["--oauth-scope=read=add", *" ".join(for_scopes).split()]
        self.roles = ["--oauth-role=support=echo", f"--oauth-role-claim={claim}"]
        self.issuer, self._shape, self._gateways = Issuer(host + path), SHAPES[name], gateways
        self.issuer.add_key("first", "RS256")
        self.issuer.app.routes[:] = [
            Route(f"{path.rstrip('/')}/.well-known/openid-configuration", self.issuer._metadata),
            Route(f"{path}/keys", self.issuer._key_set),
        ]

    def token(self, scopes=("read",), roles=("support",), api=API, client=CLIENT, **claims):
        return self.issuer.token(**self._shape(api, client, [*scopes], [*roles]) | claims)

    async def gateway(self, *words):
        flags = serve_module.serve_command.make_context("serve", [f"--oauth-issuer={self.issuer.url}", *words]).params
        settings = {name.removeprefix("oauth_"): value for name, value in flags.items() if name.startswith("oauth_")}
        url = await self._gateways.serve(url=PUBLIC, oauth=serve_module._oauth(**settings))
        return self._gateways.client(url, None)


@pytest.fixture(params=SHAPES)
async def provider(request, gateways):
    with listen("127.0.0.1", 0) as listening:
        provider = Provider(request.param, f"http://127.0.0.1:{listening.getsockname()[1]}", gateways)
        async with served(provider.issuer.app, listening):
            yield provider


async def test_tokens_of_other_applications_and_tenants_are_rejected_and_logged(provider, caplog):
    caplog.set_level(logging.INFO, "streammesh.gateway.access")
    http = await provider.gateway(*provider.options, *provider.scopes, *provider.roles)
    assert await status(http, provider.token()) == 200
    rejected = {
        "client_id=wiki": provider.token(api="pages", client="wiki"),
        "audience=pages client_id=shop": provider.token(aud="pages"),
        # An ID token names its client as the audience.
        "audience=shop": provider.token(aud=CLIENT, client=None),
        "audience=- client_id=-": provider.token(aud=None, client=None),
        # The tenants of Entra ID share their keys. Those of other providers do not.
        "issuer=https://same-key.test": provider.token(iss="https://same-key.test"),
        "issuer=https://other-key.test": provider.token(iss="https://other-key.test", kid="other"),
    }
    for logged, token in rejected.items():
        assert await status(http, token) == 401, logged
        await eventually(lambda logged=logged: logged in caplog.text)
        assert not any(part in caplog.text for part in token.split("."))


async def test_a_token_allows_only_the_names_of_its_configured_scopes_and_roles(provider, gateways):
    await gateways.agent()

    async def allowed(http, scopes, roles):
        reply = await http.get("/openapi.json", headers={"authorization": f"Bearer {provider.token(scopes, roles)}"})
        return re.findall(r'"/v1/start/(\w+)"', reply.text) if reply.is_success else reply.status_code

    # In the second token, the scope has the role's name and the role has the scope's name.
    tokens = [([], []), (["support"], ["read"]), (["read"], []), ([], ["support"]), (["read"], ["support"])]
    for words, expected in [
        (provider.scopes, [403, 403, ["add"], 403, ["add"]]),
        (provider.roles, [403, 403, 403, ["echo"], ["echo"]]),
        (provider.scopes + provider.roles, [403, 403, ["add"], ["echo"], ["add", "echo"]]),
    ]:
        http = await provider.gateway(*provider.options, *words)
        assert [await allowed(http, *token) for token in tokens] == expected, words


@pytest.mark.parametrize("provider", ["Cognito"], indirect=True)
async def test_only_a_configured_client_id_replaces_a_missing_audience(provider):
    assert await status(await provider.gateway(f"--oauth-audience={CLIENT}"), provider.token()) == 401
    http = await provider.gateway(*provider.options)
    assert await status(http, provider.token(aud=PUBLIC)) == 200
    for claims in (
        {"aud": PUBLIC, "client": "wiki"},
        {"aud": []},
        {"client": CLIENT[:-1]},
        {"client": None, "azp": CLIENT},
        {"client": "wiki", "azp": CLIENT},
        {"exp": 1},
    ):
        assert await status(http, provider.token(**claims)) == 401, claims


@pytest.mark.parametrize("provider", ["Entra ID"], indirect=True)
async def test_clients_are_told_the_long_scope_and_the_short_one_matches_only_with_the_prefix(provider):
    http, scope = await provider.gateway(*provider.options, *provider.scopes, *provider.roles), f"api://{API}/read"
    assert (await http.get("/.well-known/oauth-protected-resource/mesh")).json()["scopes_supported"] == [scope]
    assert f'scope="{scope}"' in (await http.get("/v1/calls")).headers["www-authenticate"]
    assert (
        await status(await provider.gateway(*provider.options, f"--oauth-scope={scope}=add"), provider.token()) == 403
    )
