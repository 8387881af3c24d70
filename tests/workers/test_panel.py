"""The panel example, with its scripted model and a real server."""

import gc
import runpy
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pydantic_ai import ModelHTTPError, ModelRetry
from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from streammesh import Mesh
from streammesh.errors import RunFailed
from streammesh.testing import run_until_idle, working
from tests.support.eventually import eventually
from tests.support.serving import Serve
from workers import panel, scripted_model

# Pydantic AI leaves its streams open when a run parks in the middle of an answer.
pytestmark = [pytest.mark.full, pytest.mark.filterwarnings("ignore:Unclosed <MemoryObject:ResourceWarning")]

FERRY = "When does the ferry leave?"
#: Each panelist reads a different one of these, and prefers the one that it has read.
TIED = {
    "a.md": "The ferry will leave at dawn.",
    "b.md": "The ferry will leave when the last of the passengers has come on board.",
    "c.md": "The ferry will leave at 10:45 from pier 12.",
}


def write(folder: Path, documents: dict[str, str]) -> None:
    for name, text in documents.items():
        (folder / name).write_text(f"# Notes\n\n{text}\n")


@pytest.fixture(autouse=True)
def _collect_streams() -> Iterator[None]:
    """Keeps the warning above out of later tests."""
    yield
    gc.collect()


@pytest.fixture(params=[False, True], ids=["live", "replayed"])
async def _panel(request: pytest.FixtureRequest, mesh: Mesh, serve: Serve) -> None:
    mesh.testing_hooks.replays_every_step = request.param
    await serve(panel.create_agent(scripted_model.MODEL))


@pytest.mark.usefixtures("_panel")
@pytest.mark.parametrize(
    ("question", "answer"),
    [
        (FERRY, "The ferry will leave at dawn. (source: a.md)"),
        ("What does a ticket cost?", "A ticket for the ferry will cost nine euros. (source: b.md)"),
        ("Who feeds the giraffes?", scripted_model.NO_ANSWER),
    ],
)
async def test_panel_votes_for_the_answer_that_the_documents_support(
    mesh: Mesh, tmp_path: Path, question: str, answer: str
) -> None:
    write(tmp_path, {"a.md": TIED["a.md"], "b.md": "A ticket for the ferry will cost nine euros."})
    (tmp_path / "binary.txt").write_bytes(b"ferry\0")
    result = await (await mesh.start("panel", version=2, question=question)).result(timeout=60)
    assert (result["answers"][result["winner"]], result["decided_by"]) == (answer, "vote")


@pytest.mark.usefixtures("_panel")
async def test_a_person_breaks_a_tie(mesh: Mesh, tmp_path: Path) -> None:
    write(tmp_path, TIED)
    handle = await mesh.start("panel", version=2, question=FERRY)
    [question] = await eventually(lambda: mesh.inbox.questions(to="panel"), what="the tie is in the inbox")
    assert all(text in question.text for text in TIED.values())
    await mesh.inbox.answer(question, "precise")
    result = await handle.result(timeout=60)
    assert result["votes"].keys() == panel.STYLES.keys()
    for name, vote in result["votes"].items():
        assert f"voted for {name}: {vote['reason']}" in question.text
    assert (result["winner"], result["decided_by"]) == ("precise", "person")


@pytest.mark.usefixtures("_panel")
async def test_tied_vote_has_no_winner_if_no_person_breaks_the_tie_in_time(mesh: Mesh, tmp_path: Path) -> None:
    write(tmp_path, TIED)
    result = await (await mesh.start("panel", version=2, question=FERRY, wait=0.01)).result(timeout=60)
    assert (result["winner"], len(result["answers"])) == (None, 3)


@pytest.mark.parametrize("failure", ["http", "prose"])
async def test_a_failed_ballot_that_could_decide_fails_the_run_and_a_retry_asks_only_that_role(
    mesh: Mesh, serve: Serve, tmp_path: Path, failure: str
) -> None:
    write(tmp_path, TIED)
    requests: list[str] = []
    retried = False

    async def respond(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        requests.append(str(info.instructions))
        voting = info.model_request_parameters.output_object
        if voting and "the precise panelist" in requests[-1] and not retried:
            if failure == "prose":
                return ModelResponse(parts=[TextPart("I like them all.")])
            raise ModelHTTPError(402, "scripted")
        return await scripted_model.respond(messages, info)

    await serve(panel.create_agent(FunctionModel(respond)))
    handle = await mesh.start("panel", version=2, question=FERRY)
    with pytest.raises(RunFailed, match="NoWinner"):
        await handle.result(timeout=60)
    requests.clear()
    retried = True
    await handle.retry()
    await eventually(lambda: mesh.inbox.questions(to="panel"), what="the tie is in the inbox")
    [request] = requests
    assert "the precise panelist" in request


async def test_an_open_run_of_release_0_6_waits_for_an_agent_of_that_release(mesh: Mesh, tmp_path: Path) -> None:
    write(tmp_path, TIED)

    def released(module: str) -> dict[str, Any]:
        source = subprocess.check_output(["git", "show", f"6e322737:workers/{module}.py"], cwd=Path(__file__).parent)
        (tmp_path / ".released.py").write_bytes(source)
        return runpy.run_path(str(tmp_path / ".released.py"), run_name=f"workers.{module}")

    old = released("panel")["create_agent"](released("scripted_model")["MODEL"])
    handle = await mesh.start("panel", question=FERRY)
    await run_until_idle(mesh, old, timers=False)
    await mesh.inbox.answer(handle.id, "precise")
    async with working(mesh, panel.create_agent(scripted_model.MODEL)):
        await (await mesh.start("panel", version=2, question="Who feeds the giraffes?")).result(timeout=60)
    await run_until_idle(mesh, old, timers=False)
    assert (await handle.result(timeout=60))["winner"] == "precise"


@pytest.mark.parametrize("path", ["missing.md", "../outside.md"])
def test_read_document_raises_model_retry_if_the_path_is_missing_or_outside_the_document_root(path: str) -> None:
    with pytest.raises(ModelRetry, match=path):
        panel.read_document(path)
