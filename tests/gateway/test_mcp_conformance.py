"""The official MCP conformance suite, with exact scores."""

import json
import re

import pytest

from streammesh.gateway.mcp import server
from tests.gateway.balancer import balanced
from tests.gateway.mcp_conformance_agent import EXPOSED, agent
from tests.support.node import PACKAGES, node, require_packages, run_node

SUITE = PACKAGES / "node_modules/@modelcontextprotocol/conformance"
TOOLS = "tools-list server-sse-multiple-streams dns-rebinding-protection " + " ".join(
    f"tools-call-{name}"
    for name in ("simple-text", "image", "audio", "embedded-resource", "mixed-content", "error", "with-progress")
)
INPUT = " ".join(
    f"input-required-result-{name}"
    for name in (
        *("basic-elicitation", "request-state", "multi-round", "missing-input-response", "result-type"),
        *("unsupported-methods", "tampered-state", "ignore-extra-params", "validate-input"),
    )
)
#: For each revision: the required scenarios without a failed check, and the number of passed task checks.
SCORES = {
    "2026-07-28": (f"{TOOLS} {INPUT} sep-2164-resource-not-found", 44),
    "2025-11-25": (f"{TOOLS} server-initialize ping", 0),
}


def anyone(request):
    return "suite"


@pytest.fixture(autouse=True)
async def tools(gateways, monkeypatch):
    node()
    require_packages()
    # One scenario expects a question before the gateway returns a task, even on a busy machine.
    monkeypatch.setattr(server, "TASK_AFTER_S", 30)
    await gateways.agent(agent)


async def check_score(url, revision, folder):
    arguments = ("server", "--url", f"{url}/mcp", "--requirements", revision, "-o", str(folder))
    await run_node(str(SUITE / "dist/index.js"), *arguments, check=False)
    checks = {
        re.sub(r"^server-|-\d{4}-\d\d-\d\dT.*", "", path.parent.name): json.loads(path.read_text())
        for path in folder.rglob("checks.json")
    }
    failed = {name: [one for one in found if one["status"] == "FAILURE"] for name, found in checks.items()}
    listed = (SUITE / f"requirements/{revision}.yaml").read_text().partition("\nserver:\n")[2].partition("\n\n")[0]
    scenarios, task_checks = SCORES[revision]
    tasks = [one for name, found in checks.items() if name.startswith("tasks-") for one in found]

    assert {name: failed[name] for name in scenarios.split() if failed[name]} == {}
    assert {name for name in listed.replace("- ", "").split() if not failed[name]} == set(scenarios.split())
    assert [one for one in tasks if one["status"] in ("FAILURE", "WARNING")] == []
    assert sum(one["status"] == "SUCCESS" for one in tasks) == task_checks


@pytest.mark.costly
@pytest.mark.full
@pytest.mark.parametrize("revision", SCORES)
async def test_conformance_suite_gets_the_expected_score(gateways, tmp_path, revision):
    url = await gateways.serve(protocols=["mcp"], expose=EXPOSED, identify=anyone, secret=None)
    await check_score(url, revision, tmp_path)


@pytest.mark.slow
async def test_conformance_suite_gets_the_same_score_if_requests_alternate_between_two_gateways(gateways, tmp_path):
    urls = [await gateways.serve(protocols=["mcp"], expose=EXPOSED, identify=anyone) for _ in range(2)]
    async with balanced(urls) as url:
        await check_score(url, "2026-07-28", tmp_path)
