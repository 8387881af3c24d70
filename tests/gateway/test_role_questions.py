"""A role's question reaches the caller in every protocol, without its data."""

import json

import pytest

from streammesh import Agent, Ballot, Run
from tests.gateway import test_mcp
from tests.gateway.gateways import ADA, Gateways
from tests.gateway.test_a2a import message, send
from tests.support.eventually import eventually


@pytest.mark.parametrize("mesh", [1, 4], indirect=True)
async def test_caller_answers_the_question_of_a_role_and_never_gets_its_data(gateways: Gateways) -> None:
    agent = Agent("customer")

    @agent.votes()
    async def person(run: Run, ballot: Ballot) -> str:
        # A question to the caller that follows a pause arrives only by notification.
        await run.sleep(0.05)
        return await run.ask(ballot.question, options=ballot.options, to="caller", data={"ceiling": "internal"})

    @agent.workflow("offer")
    async def offer(run: Run) -> str:
        return (await run.vote("Accept 480 EUR?", ["yes", "no"], roles=["customer"])).require()

    await gateways.agent(agent)
    url = await gateways.serve(protocols=["http", "mcp", "a2a"], expose=["offer"])
    http = gateways.client(url, ADA)

    id = (await http.post("/v1/start/offer", json={})).json()["id"]

    async def read(field: str) -> dict | None:
        call = (await http.get(f"/v1/calls/{id}")).json()
        return call if call.get(field) else None

    call = await eventually(lambda: read("questions"))
    await http.post(f"/v1/calls/{id}/answers/{call['questions'][0]['key']}", json="yes")
    assert (await eventually(lambda: read("result")))["result"] == "yes"

    task = await send(http, message("offer"))
    assert task["status"]["state"] == "TASK_STATE_INPUT_REQUIRED"
    assert (await send(http, message(text="no", taskId=task["id"])))["status"]["state"] == "TASK_STATE_COMPLETED"

    form = await test_mcp.call(http, "offer")
    answers = dict.fromkeys(form["inputRequests"], test_mcp.accept(answer="no"))
    done = await test_mcp.call(http, "offer", requestState=form["requestState"], inputResponses=answers)
    assert done["structuredContent"] == {"result": "no"}

    for shown in map(json.dumps, (call, task, form)):
        assert ("Accept 480 EUR?" in shown, "internal" in shown) == (True, False)
