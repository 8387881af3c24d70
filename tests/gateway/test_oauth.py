"""OAuth against an issuer on loopback: tokens, scopes, key rotation, discovery and the Python MCP clients."""

import asyncio
import json
import logging
import time
from types import SimpleNamespace

import httpx2
import jwt
import pytest
from mcp import Client
from mcp.client.oauth import BrowserAuth
from mcp.client.streamable_http import streamable_http_client
from mcp_types import ElicitResult
from openapi_spec_validator import validate

from streammesh.errors import ConfigError
from streammesh.gateway import Gateway, OAuth
from streammesh.gateway.oauth import issuer_keys
from streammesh.web.server import listen, served
from tests.gateway.gateways import ADA, unused_port
from tests.gateway.issuer import Issuer, signing_key
from tests.support.eventually import eventually
from tests.support.old_clients import OLD_CLIENTS, run_old_client

PUBLIC = "https://mesh.example.test/mesh"


@pytest.fixture
async def issuer():
    with listen("127.0.0.1", 0) as listening:
        issuer = Issuer(f"http://127.0.0.1:{listening.getsockname()[1]}")
        async with served(issuer.app, listening):
            yield issuer


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(issuer_keys, "monotonic", lambda: clock.now)
    return clock


async def status(http, token):
    return (await http.get("/v1/calls", headers={"authorization": f"Bearer {token}"})).status_code


async def test_invalid_tokens_get_401_with_their_reason_and_are_not_logged(gateways, issuer, caplog):
    caplog.set_level(logging.INFO, "streammesh")
    issuer.add_key("rsa", "RS256")
    issuer.add_key("edwards", "EdDSA")
    http = gateways.client(await gateways.serve(url=PUBLIC, oauth=OAuth(issuer.url)), None)
    valid = [*(issuer.token(PUBLIC, key) for key in issuer.keys), issuer.token(["other", f"{PUBLIC}/mcp"]), ADA]
    assert [await status(http, token) for token in valid] == [200] * 5
    claims = jwt.decode(valid[0], options={"verify_signature": False})
    for reason, token in [
        ("expired", issuer.token(PUBLIC, exp=int(time.time()) - 60)),
        ("not valid yet", issuer.token(PUBLIC, nbf=int(time.time()) + 3000)),
        ("audience", issuer.token("https://other.example.test")),
        ("different issuer", issuer.token(PUBLIC, iss="https://other.example.test")),
        ("lacks", issuer.token(PUBLIC, exp=None)),
        ("lacks", issuer.token(None)),
        ("claim sub", issuer.token(PUBLIC, sub=None)),
        ("claim sub", issuer.token(PUBLIC, sub="hook:on_event")),
        ("not signed", Issuer(issuer.url).token(PUBLIC)),
        *(("not signed", issuer.token(PUBLIC, a, kid=b)) for a in issuer.keys for b in issuer.keys if a != b),
        ("not signed", jwt.encode(claims, None, "none", {"kid": "first"})),
        ("not signed", jwt.encode(claims, *signing_key("s" * 32, "HS256"), {"kid": "first"})),
        ("well-formed", "not.a.jwt"),
    ]:
        for path in ("/v1/start/add", "/mcp", "/a2a"):
            reply = await http.post(path, headers={"authorization": f"Bearer {token}"})
            assert (reply.status_code, reason in reply.text) == (401, True), (reason, reply.text)
            assert 'error="invalid_token"' in reply.headers["www-authenticate"]
        assert reason in caplog.text
        assert token not in caplog.text


async def test_log_cuts_and_escapes_the_claims_of_a_rejected_token(gateways, issuer, caplog):
    caplog.set_level(logging.INFO, "streammesh.gateway.access")
    http = gateways.client(await gateways.serve(url=PUBLIC, oauth=OAuth(issuer.url, client_id="shop")), None)
    forged = Issuer("one\ntwo\ud800").token(["a", {}, "b" * 5000], azp=["shop"])
    assert await status(http, forged) == 401
    await eventually(lambda: rf"issuer=one\ntwo\ud800 audience=a,{'b' * 198} client_id=-" in caplog.text)
    for payload in (b"[" * 20_000, b"[]", b"\xff"):
        assert await status(http, jwt.api_jws.encode(payload, *signing_key(*issuer.keys["first"]))) == 401


async def test_scopes_limit_names_and_existing_calls_of_the_same_user(gateways, issuer, mesh):
    await gateways.agent()
    oauth = OAuth(issuer.url, audience="shop", scopes={"read": ["add"], "pay": ["appr*"]}, name_claim="email")
    url = await gateways.serve(url=PUBLIC, oauth=oauth, call_headers={"org": "{claim.https://shop.test/org}"})
    user = {"email": "ada@shop.test", "https://shop.test/org": 7}
    reader, payer, neither = (
        gateways.client(url, issuer.token("shop", **user, **scopes))
        for scopes in ({"scope": "openid read"}, {"scp": ["pay"]}, {"scope": "openid"})
    )
    assert await status(reader, issuer.token(PUBLIC, **user, scope="read")) == 401
    denied = await neither.get("/v1/calls")
    assert (denied.status_code, "insufficient_scope" in denied.headers["www-authenticate"]) == (403, True)
    assert (await reader.post("/v1/start/approve", json={"amount": 1})).status_code == 404
    call = (await payer.post("/v1/start/approve?wait=30", json={"amount": 1})).json()
    assert [run.id for run in await mesh.runs(header={"org": "7", "gateway.owner": "ada@shop.test"})] == [call["id"]]
    path, answer = f"/v1/calls/{call['id']}", f"/answers/{call['questions'][0]['key']}"
    for suffix in ("", "?wait=1", "/stream"):
        assert (await reader.get(path + suffix)).status_code == 404
    for suffix in (answer, "/cancel", "/stream-url"):
        assert (await reader.post(path + suffix, json="yes")).status_code == 404
    assert (await reader.get("/v1/calls")).json()["calls"] == []
    assert (await payer.post(path + answer, json="yes")).status_code == 204


async def test_rotated_keys_apply_without_a_restart_and_unknown_keys_share_one_fetch(gateways, issuer, clock):
    http = gateways.client(await gateways.serve(url=PUBLIC, oauth=OAuth(issuer.url, jwks_url=f"{issuer.url}/keys")))
    old = issuer.token(PUBLIC)
    assert await status(http, old) == 200
    issuer.add_key("second")
    new = issuer.token(PUBLIC, "second")
    clock.now += issuer_keys.COOLDOWN_S
    assert await asyncio.gather(*(status(http, token) for token in (new, old) * 5)) == [200] * 10
    assert [await status(http, issuer.token(PUBLIC, kid=f"key-{n}")) for n in range(5)] == [401] * 5
    assert issuer.fetches == 2
    del issuer.keys["first"]
    clock.now += issuer_keys.FRESH_S + 1
    assert [await status(http, token) for token in (old, new)] == [401, 200]


async def test_issuer_outage_keeps_cached_keys_for_an_hour_and_gives_503_for_others(gateways, issuer, clock):
    http, token = gateways.client(await gateways.serve(url=PUBLIC, oauth=OAuth(issuer.url))), issuer.token(PUBLIC)
    assert await status(http, token) == 200
    issuer.available = False
    clock.now += issuer_keys.FRESH_S + 1
    assert [await status(http, token), await status(http, issuer.token(PUBLIC, kid="new"))] == [200, 503]
    clock.now += issuer_keys.USABLE_S
    assert await status(http, token) == 503
    issuer.available = True
    clock.now += issuer_keys.COOLDOWN_S
    assert await status(http, token) == 200


async def test_metadata_card_and_openapi_name_the_issuer(gateways, issuer):
    url = await gateways.serve(url=PUBLIC, oauth=OAuth(issuer.url), protocols=["http", "mcp", "a2a"])
    expired = gateways.client(url, issuer.token(PUBLIC, exp=1))
    for path, resource in (("/mesh/mcp/", "/mcp"), ("/v1/start/add", "")):
        where = f"/.well-known/oauth-protected-resource/mesh{resource}"
        challenge = (await expired.post(path)).headers["www-authenticate"]
        assert f'resource_metadata="https://mesh.example.test{where}"' in challenge
        metadata = (await expired.get(where)).json()
        assert (metadata["resource"], metadata["authorization_servers"]) == (PUBLIC + resource, [issuer.url])
        assert where in [route.path for route in gateways.last.well_known]
    document = (await gateways.client(url).get("/openapi.json")).json()
    validate(document)
    for described in (document["components"], (await expired.get("/.well-known/agent-card.json")).json()):
        assert f"{issuer.url}/.well-known/oauth-authorization-server" in str(described["securitySchemes"]["oauth"])


async def test_wrong_oauth_settings_are_reported_at_startup(gateways, mesh, issuer, caplog):
    for wrong in (
        {"issuer": "http://login.test"},
        {"jwks_url": "keys.json"},
        {"scopes": {"read": "add"}},
        {"roles": {"admin": ["add"]}},
        {"role_claim": "roles"},
        {"role_claim": "roles", "roles": {"admin": "add*"}},
        {"scope_prefix": "api://shop/"},
        {"scope_prefix": "api://shop", "scopes": {"read": ["add"]}},
        {"scope_prefix": "api://shop/", "scopes": {"api://shop/read": ["add"]}},
    ):
        with pytest.raises(ConfigError):
            OAuth(**{"issuer": issuer.url, **wrong})
    with pytest.raises(ConfigError, match="client ID"):
        Gateway(mesh, url=PUBLIC, oauth=OAuth(issuer.url, client_id=""))
    with pytest.raises(ConfigError, match="public URL"):
        Gateway(mesh, oauth=OAuth(issuer.url))
    await gateways.serve(url=PUBLIC, oauth=OAuth(f"{issuer.url}/"))
    await eventually(lambda: "use exactly that URL" in caplog.text)
    common, issuer.url = issuer.url, issuer.url + "/{tenantid}/v2.0"
    await gateways.serve(url=PUBLIC, oauth=OAuth(common))
    await eventually(lambda: "your tenant's ID" in caplog.text)


@pytest.mark.costly
@pytest.mark.full
async def test_python_mcp_clients_sign_in_to_serve_knowing_only_its_url(gateways, issuer, mesh):
    await gateways.agent()
    url = f"http://127.0.0.1:{(port := unused_port())}/mesh"
    oauth = (f"--oauth-issuer={issuer.url}", "--oauth-scope=shop=add,approve,slow")
    await gateways.process(f"--port={port}", f"--public-url={url}", "--protocols=mcp", *oauth)
    browser, visits, expected = gateways.client(url, None), [], [3, {"amount": 5, "answer": "yes"}]

    async def visit(address):
        visits.append(asyncio.create_task(browser.get(address, follow_redirects=True)))

    async def agree(context, params):
        return ElicitResult(action="accept", content={"answer": "yes"})

    async with (
        httpx2.AsyncClient(auth=BrowserAuth("host", open_url=visit), trust_env=False, timeout=60) as http,
        Client(streamable_http_client(f"{url}/mcp", http_client=http), elicitation_callback=agree) as client,
    ):
        results = [await client.call_tool("add", {"a": 1, "b": 2}), await client.call_tool("approve", {"amount": 5})]
        slow = asyncio.create_task(client.call_tool("slow"))
        await eventually(lambda: mesh.tasks("running"))
        slow.cancel()
        await eventually(lambda: mesh.tasks("cancelled"))
    assert [json.loads(result.content[0].text) for result in results] == expected
    assert len(await asyncio.gather(*visits)) == 1
    assert json.loads(await run_old_client(OLD_CLIENTS / "mcp_oauth.py", f"{url}/mcp")) == expected

    async def both_cancelled():
        return len(await mesh.tasks("cancelled")) == 2

    await eventually(both_cancelled)


async def test_error_for_an_opaque_token_mentions_jwts_only_if_there_are_no_static_tokens(gateways, issuer):
    for tokens in ({}, {"a" * 20: "ada"}):
        url = await gateways.serve(url=PUBLIC, oauth=OAuth(issuer.url), tokens=tokens)
        reply = await gateways.client(url, "b" * 20).get("/v1/calls")
        assert (reply.status_code, "JWT" in reply.text) == (401, not tokens)
        assert "resource_metadata" in reply.headers["www-authenticate"]
