"""CORS, signed stream URLs, and the page of docs/gateway/http.md in Chromium."""

import asyncio
import json
import runpy
import sys
import time
from types import SimpleNamespace

import pytest
from playwright.async_api import expect
from starlette.responses import HTMLResponse

from streammesh.gateway import stream_tickets
from streammesh.web.server import listen, served
from tests.gateway.gateways import ADA, BOB, documented, on_both
from tests.gateway.protocols import PROTOCOLS
from tests.gateway.test_http import start
from tests.support.chromium import browsing, needs_chromium


def expire_tickets(monkeypatch):
    later = time.time() + stream_tickets.TICKET_LIFETIME_S + 1
    monkeypatch.setattr(stream_tickets, "time", SimpleNamespace(time=lambda: later))


async def test_only_allowed_origins_pass_the_preflight_and_can_read_errors(gateways):
    http = gateways.client(await gateways.serve(hosts=["app.test", "*"], protocols=PROTOCOLS, cors=True), None)
    asking = {"access-control-request-method": "POST", "access-control-request-headers": "authorization,mcp-name"}
    for path in ("/v1/start/add", "/mcp", "/a2a"):
        for origin in ("https://app.test", "https://app.test.other.test", "https://myapp.test", "null"):
            allowed = origin == "https://app.test"
            preflight = await http.options(path, headers={"origin": origin, **asking})
            request = await http.post(path, headers={"origin": origin})
            assert (preflight.is_success, request.status_code) == (allowed, 401 if allowed else 403)
            for reply in (preflight, request):
                assert reply.headers.get("access-control-allow-origin") == (origin if allowed else None)
                assert "access-control-allow-credentials" not in reply.headers


async def test_gateway_leaves_cors_to_the_application_by_default(gateways):
    http = gateways.client(await gateways.serve(hosts=["app.test"]))
    for origin in ("http://app.test:81", "http://localhost:3000"):
        reply = (await http.get("/v1/calls", headers={"origin": origin})).raise_for_status()
        assert not [name for name in reply.headers if name.startswith("access-control")]


@pytest.mark.full
async def test_serve_sends_cors_headers_by_default_only_if_it_requires_tokens(gateways, mesh, tmp_path):
    (tmp_path / "callers").write_text(f"ada {ADA}")
    tokens = f"--tokens-file={tmp_path / 'callers'}"
    serve = [sys.executable, "-m", "streammesh", "--url", mesh.url, "-N", mesh.namespace, "--json", "serve", "--port=0"]
    for *flags, sent in [
        (tokens, True),
        (tokens, "--no-cors", False),
        ("--anonymous", False),
        ("--anonymous", "--cors", True),
    ]:
        started = gateways.program([*serve, "--protocols=http", "--expose=add", *flags])
        http = gateways.client(json.loads(await asyncio.to_thread(started.process.stdout.readline))["gateway"])
        reply = (await http.get("/v1/calls", headers={"origin": "http://localhost:3000"})).raise_for_status()
        assert ("access-control-allow-origin" in reply.headers) == sent, flags


@on_both
async def test_signed_url_opens_only_its_stream_on_any_replica_until_it_expires(gateways, monkeypatch):
    await gateways.agent()
    url = await gateways.serve(secret=None)
    http, page = gateways.client(url), gateways.client(await gateways.serve(secret=None), None)
    call, other = [f"/v1/calls/{(await start(http, 'count', n=2))['id']}" for _ in range(2)]
    signed, *_ = [
        (await http.post(f"{path}/stream-url")).json()["url"].removeprefix(url) for path in (call, call, other)
    ]
    assert (await gateways.client(url, BOB).post(f"{call}/stream-url")).status_code == 404
    events = (await page.get(signed)).text
    assert (events.count("event: chunk"), events.count("event: end")) == (2, 1)
    last = events.rpartition("id: ")[2].split()[0]
    assert (await page.get(signed, headers={"last-event-id": last})).status_code == 204
    for changed in (
        signed.replace(call, other),
        signed.replace(call, "/v1/calls/{"),
        signed.replace("=", "=9"),
        signed[:-1],
    ):
        assert (await page.get(changed)).status_code == 403
    for method, path in (("GET", ""), ("POST", "/cancel"), ("POST", "/stream-url")):
        assert (await page.request(method, signed.replace("/stream", path))).status_code == 401
    expire_tickets(monkeypatch)
    assert (await page.get(signed)).status_code == 403


@pytest.mark.costly
@needs_chromium
@pytest.mark.full
async def test_documented_page_streams_and_approves_although_its_gateway_restarts(gateways, tmp_path, monkeypatch):
    (tmp_path / "support.py").write_text(documented("overview", "python"))
    await gateways.agent(runpy.run_path(str(tmp_path / "support.py"))["agent"])
    first = await gateways.process(expose=["reply"])
    site = HTMLResponse(documented("http", "html").replace("http://127.0.0.1:8000", first.url))
    with listen("127.0.0.1", 0) as listening:
        async with served(site, listening), browsing("http://127.0.0.1:", but="Failed to load resource") as browser:
            page = await browser.new_page()
            await page.goto(f"http://127.0.0.1:{listening.getsockname()[1]}")
            await page.get_by_label("Token").fill(ADA)
            await page.get_by_label("Topic").fill("the <b>delay</b>")
            await page.get_by_text("Draft a reply").click()
            await expect(page.locator("#draft")).to_contain_text("delay")
            await expect(page.locator("#question")).to_contain_text("Send this reply?")
            first.kill()
            expire_tickets(monkeypatch)
            await gateways.serve(port=int(first.url.rpartition(":")[2]), expose=["reply"], cors=True)
            await page.get_by_role("button", name="Send").click()
            await expect(page.locator("#outcome")).to_have_text("Sent")
            await expect(page.locator("#draft")).to_have_text("We are sorry about the <b>delay</b>.")
