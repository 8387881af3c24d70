"""A gateway in operation: its Redis role, outages, shutdown, idle load and generated requests."""

import asyncio
import subprocess
import sys
from contextlib import suppress
from datetime import date

import pytest

from streammesh import Agent, Mesh, Run
from streammesh.gateway.callers import Caller, parse_tokens
from streammesh.inspection.acl_roles import acl_rule
from tests.gateway.gateways import ADA
from tests.gateway.test_a2a import message, send
from tests.gateway.test_mcp import call as call_tool
from tests.support.eventually import eventually
from tests.support.servers import Server


def test_tokens_file_parser_accepts_trailing_comments_and_comma_separated_patterns():
    text = f"# callers\nada {ADA}\t# ops\nbob {ADA}#2 add*, echo # sales\n"
    assert parse_tokens(text) == {ADA: Caller("ada"), f"{ADA}#2": Caller("bob", ("add*", "echo"))}


async def test_expose_pattern_that_matches_no_capability_or_workflow_is_logged(gateways, caplog):
    await gateways.agent()
    await gateways.client(await gateways.serve(expose=["add", "ecko"])).get("/openapi.json")
    assert [record.args for record in caplog.records if "nothing matches" in record.msg] == [("ecko",)]


async def test_gateway_works_with_a_redis_user_that_has_only_the_caller_acl_role(gateways, mesh, redis, caplog):
    await gateways.agent()
    await redis.execute_command("ACL", "SETUSER", "gate", "on", ">pw", *acl_rule("caller", mesh.namespace).split())
    try:
        async with Mesh.connect(mesh.url.replace("://", "://gate:pw@"), namespace=mesh.namespace) as limited:
            http = gateways.client(await gateways.serve(limited))
            assert (await http.get("/healthz")).status_code == 200
            call = (await http.post("/v1/start/approve?wait=30", json={"amount": 1})).json()
            path = f"/v1/calls/{call['id']}"
            await gateways.last.calls.records.uncount_abandoned("ada", 0, 1)
            assert not await gateways.last.calls.records.has_open("ada", 1)
            signed = (await http.post(f"{path}/stream-url")).json()["url"]
            assert (await http.post(f"{path}/answers/{call['questions'][0]['key']}", json="no")).status_code == 204
            assert "event: end" in (await http.get(signed)).text
            slow = (await http.post("/v1/start/slow")).json()["id"]
            await eventually(lambda: redis.hget(mesh.keys.task(slow), "progress"))
            assert (await http.post(f"/v1/calls/{slow}/cancel")).status_code == 200
            assert await redis.hget(mesh.keys.task(slow), "cancel")
            gated = (await http.post("/v1/start/gated")).json()["id"]
            assert (await http.post(f"/v1/calls/{gated}/cancel")).status_code == 200
            assert (await http.get(f"/v1/calls/{gated}?wait=30")).json()["state"] == "cancelled"
            assert len((await http.get("/v1/calls")).json()["calls"]) == 3
            assert not [record for record in caplog.records if record.levelname == "ERROR"]
            await redis.execute_command("ACL", "SETUSER", "gate", "-evalsha", "-eval")
            gated = (await gateways.client(await gateways.serve()).post("/v1/start/gated")).json()["id"]
            assert (await http.post(f"/v1/calls/{gated}/cancel")).status_code == 503
    finally:
        await redis.execute_command("ACL", "DELUSER", "gate")


async def test_a_large_result_reaches_the_caller_in_each_protocol(gateways):
    agent, text = Agent("large"), "x" * 2**21

    @agent.capability("report")
    async def report() -> str:
        return text

    @agent.workflow("reports")
    async def reports(run: Run) -> list[str]:
        return [await run.call("report")]

    await gateways.agent(agent)
    http = gateways.client(await gateways.serve(expose=["report*"], protocols=["http", "mcp", "a2a"]))
    for name in ("report", "reports"):
        replies = [
            (await http.post(f"/v1/start/{name}?wait=30")).json(),
            await call_tool(http, name),
            await send(http, message(name)),
        ]
        assert [text in str(reply) for reply in replies] == [True] * 3


async def test_operator_cannot_retry_or_replay_a_failed_gateway_task(gateways, mesh):
    await gateways.agent()
    http = gateways.client(await gateways.serve())
    task = (await http.post("/v1/start/crash?wait=30")).json()["id"]
    letter = await mesh.dead.letter(task)
    assert [*await mesh.queue.retry([task]), await mesh.dead.replay(letter)] == ["gateway"] * 2


async def test_requests_get_503_while_redis_is_down(gateways, tmp_path):
    server = Server("valkey", tmp_path)
    server.start()
    try:
        async with Mesh.connect(server.url, patience=0.1) as mesh:
            http = gateways.client(await gateways.serve(mesh))
            server.kill()
            for path in ("/healthz", "/v1/calls", "/openapi.json"):
                reply = await http.get(path)
                assert (reply.status_code, reply.headers["retry-after"]) == (503, "1")
    finally:
        server.stop()


@pytest.mark.full
async def test_gateway_answers_long_poll_requests_on_sigterm_and_their_tasks_still_finish(gateways, mesh):
    agent = await gateways.agent_process()
    agent.terminate()
    await asyncio.to_thread(agent.process.wait)
    gateway = await gateways.process()
    waiting = asyncio.create_task(gateways.client(gateway.url).post("/v1/start/add?wait=60", json={"a": 1, "b": 2}))
    await eventually(mesh.tasks)
    gateway.terminate()
    call = (await waiting).json()
    assert call["state"] == "submitted"
    await gateways.agent()
    assert await mesh.task(call["id"]).result(30) == 3


@pytest.mark.slow
async def test_requests_fuzzed_from_the_openapi_schema_cause_no_5xx_response(gateways, tmp_path):
    agent = Agent("generated")

    @agent.capability("book")
    async def book(seats: list[int], day: date, note: str | None = None) -> str:
        return f"{seats} {day} {note}"

    @agent.workflow("confirm")
    async def confirm(run: Run, amount: float) -> str | None:
        # schemathesis reuses IDs and reads each stream to its end, so every call must end by itself.
        with suppress(TimeoutError):
            return await run.ask(f"Pay {amount}?", options=["yes", "no"], to="caller", name="pay", timeout=0.1)

    await gateways.agent(agent)
    url = await gateways.serve(expose=["book", "confirm"], signals=["go"])
    command = [sys.executable, "-m", "schemathesis.cli", "run", f"{url}/openapi.json", "--generation-deterministic"]
    command += ["--checks=not_a_server_error,response_schema_conformance", "--phases=coverage,fuzzing"]
    command += ["--max-examples=15", "--no-shrink", "-H", f"Authorization: Bearer {ADA}"]
    done = await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Tested: 10" in done.stdout, done.stdout
