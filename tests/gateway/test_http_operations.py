"""A gateway in operation: its Redis role, outages, shutdown, idle load and generated requests."""

import asyncio
import subprocess
import sys

import pytest

from streammesh import Mesh
from streammesh.inspection.acl_roles import acl_rule
from tests.gateway.gateways import ADA
from tests.support.eventually import eventually
from tests.support.servers import Server


async def test_the_role_caller_is_enough(gateways, mesh, redis):
    await gateways.agent()
    await redis.execute_command("ACL", "SETUSER", "gate", "on", ">pw", *acl_rule("caller", mesh.namespace).split())
    try:
        async with Mesh.connect(mesh.url.replace("://", "://gate:pw@"), namespace=mesh.namespace) as limited:
            http = gateways.client(await gateways.serve(limited))
            assert (await http.get("/healthz")).status_code == 200
            call = (await http.post("/v1/start/approve?wait=30", json={"amount": 1})).json()
            path = f"/v1/calls/{call['id']}"
            assert (await http.post(f"{path}/answers/{call['questions'][0]['key']}", json="no")).status_code == 204
            assert "event: end" in (await http.get(f"{path}/stream")).text
            slow = (await http.post("/v1/start/slow")).json()["id"]
            await eventually(lambda: redis.hget(mesh.keys.task(slow), "progress"))
            assert (await http.post(f"/v1/calls/{slow}/cancel")).status_code == 200
            assert len((await http.get("/v1/calls")).json()["calls"]) == 2
    finally:
        await redis.execute_command("ACL", "DELUSER", "gate")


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
async def test_sigterm_ends_waits_and_calls_outlast_all_processes(gateways, mesh):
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
async def test_generated_requests_cause_no_server_error(gateways, tmp_path):
    await gateways.agent()
    url = await gateways.serve(expose=["add", "echo", "approve"], signals=["go"])
    command = [sys.executable, "-m", "schemathesis.cli", "run", f"{url}/openapi.json", "--seed=1", "--max-examples=10"]
    options = ["--checks=not_a_server_error", "--phases=fuzzing", "-H", f"Authorization: Bearer {ADA}"]
    done = await asyncio.to_thread(subprocess.run, [*command, *options], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "passed" in done.stdout
