"""Inbound webhooks: signature schemes, replay windows, deduplication, and who else may call a handler."""

import asyncio
import base64
import hmac
import json
import re
import time
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from streammesh import Agent, Run, idempotency_key
from streammesh.errors import ConfigError
from streammesh.gateway import Caller, webhooks
from streammesh.gateway.problems import BadRequest
from tests.gateway.gateways import ADA, BOB
from tests.gateway.protocols import PROTOCOLS, start_by

SECRET = "whsec_" + "c3Nz" * 8
FORM = "application/x-www-form-urlencoded"
BODY, SIGNED_AT = b'{"id":"evt_1"}', 1800000000
STANDARD = {
    "id": "msg_1",
    "timestamp": "1800000000",
    "signature": "v1,b2xk v1,ovtBKlbVCQxSJWTXbFXal9B0LQc4y1WEzXrconc+Q1g=",
}
STRIPE = "t=1800000000,v1=00,v1=17705b81a78f76cfa45bb435c49c70bda992c4c52481053d8343bbadb3badde2"
#: The packages `stripe` and `standardwebhooks` computed the last signature of each. The first stands for an old secret.
SIGNED = [
    ("stripe", {"stripe-signature": STRIPE}),
    *(("standard", {f"{prefix}-{name}": value for name, value in STANDARD.items()}) for prefix in ("webhook", "svix")),
]


async def deliver(http, scheme, id, body, content_type="application/json; charset=utf-8"):
    now = str(int(time.time()))
    if scheme == "stripe":
        headers = {
            "stripe-signature": f"t={now},v1={hmac.digest(SECRET.encode(), f'{now}.{body}'.encode(), 'sha256').hex()}"
        }
    elif scheme == "standard":
        signature = base64.b64encode(hmac.digest(b"s" * 24, f"{id}.{now}.{body}".encode(), "sha256")).decode()
        headers = {"webhook-id": id, "webhook-timestamp": now, "webhook-signature": f"v1,{signature}"}
    else:
        signature = hmac.digest(SECRET.encode(), body.encode(), "sha256").hex()
        headers = {"x-github-delivery": id, "x-hub-signature-256": f"sha256={signature}"}
    headers |= {"content-type": content_type, "x-github-event": "push"}
    return await http.post("/v1/hooks/on_event", content=body, headers=headers)


@pytest.mark.parametrize(("scheme", "headers"), SIGNED)
def test_signatures_of_the_senders_libraries_are_valid_only_unchanged_and_for_five_minutes(
    scheme, headers, monkeypatch
):
    def accepted(headers=headers, body=BODY, age=0):
        monkeypatch.setattr(webhooks, "time", SimpleNamespace(time=lambda: SIGNED_AT + age))
        try:
            webhooks.parse_hooks({f"paid:{scheme}": SECRET})["paid"].verify(headers, body)
        except BadRequest:
            return False
        return True

    assert [accepted(age=age) for age in (-301, -300, 0, 300, 301)] == [False, True, True, True, False]
    assert not accepted(body=BODY + b" ")
    assert not accepted({name: value.replace("1800000000", "1800000001") for name, value in headers.items()})
    for name, value in headers.items():
        assert not any(accepted({**headers, name: wrong}) for wrong in ("", "é", value[:-1], f"{value}0"))


@pytest.mark.parametrize(
    ("scheme", "first", "repeat", "other"),
    [
        ("stripe", ("", '{"id":"a","pending":2}'), ("", '{"id":"a","pending":1}'), ("", '{"id":"b"}')),
        ("standard", ("a", "{}"), ("a", '{"attempt":2}'), ("b", "{}")),
        ("github", ("a", "{}"), ("a", "{}"), ("b", "{}")),
        ("hmac", ("a", "{}"), ("b", "{}"), ("a", '{"n":2}')),
    ],
)
async def test_each_delivery_starts_one_task_even_during_a_backlog(gateways, mesh, scheme, first, repeat, other):
    await gateways.agent()
    await mesh.pause("on_event")
    options = {"hooks": {f"on_event:{scheme}": SECRET}, "call_headers": {"event": "{header.X-GitHub-Event}"}}
    http = gateways.client(await gateways.serve(expose=[], max_calls=1, **options), None)
    ids = [(await deliver(http, scheme, *delivery)).json()["id"] for delivery in (first, repeat, other)]
    assert ids[0] == ids[1] != ids[2]
    assert {task.id for task in await mesh.tasks(header={"event": "push"})} == {*ids}
    assert (await deliver(http, "hmac" if scheme == "stripe" else "stripe", *first)).status_code == 403


async def test_only_a_token_that_names_a_webhook_handler_can_call_it_without_a_signature(gateways, mesh):
    await gateways.agent()
    tokens = {ADA: Caller("ada", ("on_event",)), BOB: Caller("bob", ("*", "on_*"))}
    url = await gateways.serve(
        expose=["*", "on_event:public"], hooks={"on_event": SECRET}, tokens=tokens, protocols=PROTOCOLS
    )
    ada, bob, stranger = (gateways.client(url, token) for token in (ADA, BOB, None))
    for protocol in PROTOCOLS:
        for http in (ada, bob):
            await start_by(protocol, http, "on_event", {"event": {}})
    assert (len(await mesh.tasks()), len(await mesh.tasks(header={"gateway.owner": "ada"}))) == (3, 3)
    assert "on_event" not in (await bob.get("/openapi.json")).text
    assert "on_event" not in (await stranger.get("/.well-known/agent-card.json")).text


@pytest.mark.parametrize(
    "hooks", [{"a:paypal": SECRET}, {"a:standard": f"{SECRET}!"}, {"a": SECRET, "a:stripe": SECRET}, {"a": "c3Nz"}]
)
def test_invalid_webhook_settings_raise_without_showing_the_secret(hooks):
    with pytest.raises(ConfigError) as raised:
        webhooks.parse_hooks(hooks)
    assert "c3Nz" not in str(raised.value)


async def test_misspelled_webhook_name_is_logged(gateways, caplog):
    await gateways.agent()
    await gateways.client(await gateways.serve(hooks={"on_evnt": SECRET})).get("/openapi.json")
    assert "on_evnt" in caplog.text


async def test_templates_without_a_usable_value_do_not_reject_a_signed_delivery(gateways, mesh):
    await gateways.agent()
    headers = {"org": "{claim.org}", "note": "{input.event.note}", "kind": "{header.x-github-event}"}
    url = await gateways.serve(hooks={"on_event": SECRET}, call_keys={"*": "{claim.org}"}, call_headers=headers)
    reply = await deliver(gateways.client(url, None), "hmac", "1", f'{{"note": "{"x" * 100_000}"}}')
    task = mesh.keys.task(reply.raise_for_status().json()["id"])
    stored = await mesh.store.command("HMGET", task, "key", *(f"header.{name}" for name in headers))
    assert stored == ["hook:on_event", None, None, "push"]
    assert (await gateways.client(url).post("/v1/start/echo", json={"text": "x"})).status_code == 422


@pytest.mark.parametrize(("scheme", "kind"), [*zip(webhooks.SCHEMES, ["capability", "workflow"] * 2, strict=True)])
async def test_an_event_keeps_its_idempotency_key_if_redis_has_lost_its_call(gateways, mesh, monkeypatch, scheme, kind):
    agent, today = Agent("payments"), time.time()
    if kind == "capability":
        agent.capability("on_event")(lambda event: idempotency_key())
    else:

        @agent.workflow("on_event")
        async def on_event(run: Run, event: dict) -> str:
            return await run.step(idempotency_key)

    async def key_of(event, days=0):
        # Only the cause depends on this day. The age of a signature must stay valid.
        monkeypatch.setattr(webhooks, "_check_age", bool)
        monkeypatch.setattr(webhooks, "time", SimpleNamespace(time=lambda: today + days * 86400))
        http = gateways.client(await gateways.serve(expose=[], hooks={f"on_event:{scheme}": SECRET}), None)
        id = (await deliver(http, scheme, event, f'{{"id":"{event}"}}')).json()["id"]
        key = await (mesh.task if kind == "capability" else mesh.run)(id).result(30)
        await mesh.store.command("DEL", mesh.keys.task(id), mesh.keys.run(id))
        return key

    await gateways.agent(agent)
    first = await key_of("a")
    assert await key_of("a") == first != await key_of("b")
    assert (await key_of("a", days=1) == first) is (scheme != "hmac")
    await mesh.store.command("HSET", mesh.keys.meta, "created_at", "another mesh")
    assert await key_of("a") != first


async def test_a_form_is_accepted_only_with_a_github_signature(gateways, mesh):
    await gateways.agent()
    github, other = [gateways.client(await gateways.serve(hooks={f"on_event:{s}": SECRET})) for s in ("github", "hmac")]
    event = {"message": "50% + é &payload={}&"}
    form = urlencode({"payload": json.dumps(event, ensure_ascii=False)})
    for status, http, body in [(415, other, form), (415, github, json.dumps(event)), (400, github, "payload=%FF")]:
        assert (await deliver(http, "github", "a", body, FORM)).status_code == status
    for status, path in [(403, "hooks/on_event"), (403, "hooks/unknown"), (415, "start/slow")]:
        assert (await github.post(f"/v1/{path}", content="{}", headers={"content-type": FORM})).status_code == status
    assert not await mesh.tasks()
    assert await mesh.task((await deliver(github, "github", "a", form, FORM)).json()["id"]).result(30) == event


@given(st.text("a3D_ +=%&\r\n\té名"), st.sampled_from(["", "="]))
def test_form_decoding_reverses_url_encoding(text, unescaped):
    form = urlencode({"payload": text}, safe=unescaped).encode()
    assert webhooks.Webhook("github", b"").json_in_form(form).decode() == text


@pytest.mark.slow
async def test_the_guides_body_limit_admits_githubs_largest_event_as_a_form(gateways, mesh, tmp_path):
    agent, guide = Agent("ci"), (Path(__file__).parents[2] / "docs/gateway/http.md").read_text()
    agent.capability("on_event")(lambda event: len(event["commits"]))
    await gateways.agent(agent)
    (tmp_path / "hook").write_text(SECRET)
    limit = re.search(r"--max-body \w+", guide)[0].split()
    gateway = await gateways.process(f"--hook=on_event:github={tmp_path / 'hook'}", *limit)
    commit = {"id": "0" * 40, "url": "https://example.test/shop/site/commit/0", "added": ["docs/a.md"], "removed": []}
    count = 25_000_000 // (len(json.dumps(commit)) + 2)
    form = await asyncio.to_thread(urlencode, {"payload": json.dumps({"commits": [commit] * count})})
    reply = await deliver(gateways.client(gateway.url, None), "github", "a", form, FORM)
    assert await mesh.task(reply.raise_for_status().json()["id"]).result(60) == count


def test_senders_with_the_same_event_id_have_different_causes():
    hooks = webhooks.parse_hooks({"a:stripe": SECRET, "b:stripe": f"{SECRET}2"}).values()
    assert len({hook.delivery({}, BODY, {"id": "evt_1"}, 60).cause for hook in hooks}) == 2
