"""The panel example, with its scripted model and a real server."""

import gc
import runpy
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from pydantic_ai import ModelRetry

from streammesh import Mesh
from streammesh.testing import working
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
    result = await (await mesh.start("panel", question=question)).result(timeout=60)
    assert (result["answers"][result["winner"]], result["decided_by"]) == (answer, "vote")


@pytest.mark.usefixtures("_panel")
async def test_a_person_breaks_a_tie(mesh: Mesh, tmp_path: Path) -> None:
    write(tmp_path, TIED)
    handle = await mesh.start("panel", question=FERRY)
    [question] = await eventually(lambda: mesh.inbox.questions(to="panel"), what="the tie is in the inbox")
    assert all(text in question.text for text in TIED.values())
    await mesh.inbox.answer(question, "precise")
    result = await handle.result(timeout=60)
    assert result["votes"] == {name: name for name in panel.STYLES}
    assert (result["winner"], result["decided_by"]) == ("precise", "person")


@pytest.mark.usefixtures("_panel")
async def test_tied_vote_has_no_winner_if_no_person_breaks_the_tie_in_time(mesh: Mesh, tmp_path: Path) -> None:
    write(tmp_path, TIED)
    result = await (await mesh.start("panel", question=FERRY, wait=0.01)).result(timeout=60)
    assert (result["winner"], len(result["answers"])) == (None, 3)


async def test_a_tied_run_of_release_0_5_continues(mesh: Mesh, serve: Serve, tmp_path: Path) -> None:
    write(tmp_path, TIED)
    source = subprocess.check_output(["git", "show", "c2447581:workers/panel.py"], cwd=Path(__file__).parent)
    (tmp_path / ".panel.py").write_bytes(source)
    released = runpy.run_path(str(tmp_path / ".panel.py"), run_name=panel.__name__)
    async with working(mesh, released["agent"]):
        handle = await mesh.start("panel", question=FERRY)
        [question] = await eventually(lambda: mesh.inbox.questions(to="panel"))
    await serve(panel.create_agent(scripted_model.MODEL))
    await mesh.inbox.answer(question, "precise")
    assert (await handle.result(timeout=60))["winner"] == "precise"


@pytest.mark.parametrize("path", ["missing.md", "../outside.md"])
def test_read_document_raises_model_retry_if_the_path_is_missing_or_outside_the_document_root(path: str) -> None:
    with pytest.raises(ModelRetry, match=path):
        panel.read_document(path)
