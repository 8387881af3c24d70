"""The run page: its summary, folded fan-outs and compressed time axis."""

from __future__ import annotations

import pytest

from streammesh import Agent, Mesh, Reject, Run
from streammesh.errors import RunFailed
from streammesh.inspection.runs.run_history import Step
from streammesh.web.waterfall import MAX_ROWS, Fold, Row, waterfall
from tests.support.serving import Serve
from tests.web.browser import Browser


def call(path: str, began: float = 0, ended: float = 100, name: str = "read", state: str = "succeeded") -> Step:
    return Step("call", name, path, state, began=began, ended=ended)


async def test_fan_out_steps_are_collapsed_into_one_expandable_row_below_the_run_summary(
    mesh: Mesh, serve: Serve, browser: Browser
) -> None:
    agent = Agent("docs", slots=1)

    @agent.capability("summarize")
    async def summarize(page: int, text: str) -> int:
        if page == 119:
            raise Reject("<b>unreadable</b>")
        return page

    @agent.workflow("digest")
    async def digest(run: Run, pages: int) -> None:
        # The last payload is too large for the journal, so the page reads it from the task.
        await run.map("summarize", [{"page": n, "text": "x" * (400 if n == 119 else 1)} for n in range(pages)])

    await serve(agent)
    run = await mesh.start("digest", {"pages": 120}, id="d-1", headers={"tenant": "acme", "token": "s3cret"})
    with pytest.raises(RunFailed):
        await run.result(30)
    page = await browser.get("/runs/d-1")
    above, _, steps = page.words.partition(" Steps ")
    for text in ("tenant=acme", "token=(hidden)", '"pages": 120', "<b>unreadable</b>"):
        assert text in above
    assert "<b>unreadable" not in page.text
    assert "summarize × 120 Show steps 119 succeeded 1 failed" in steps
    assert 'summarize[119] {"page": 119, "text": "xxx' in steps
    assert "summarize[0]" not in steps

    first = (await browser.get("/runs/d-1?unfold=1")).words
    assert 'summarize[7] {"page": 7, "text": "x"} 7 succeeded' in first
    assert (first.count("summarize["), "Page 1 of 2" in first) == (100, True)
    assert (await browser.get("/runs/d-1?unfold=1&page=9")).words.count("summarize[") == 20
    assert (await browser.get("/runs/d-1?unfold=x&page=-1")).status == 200


def test_two_fan_outs_separated_by_a_step_are_collapsed_into_separate_rows() -> None:
    first, second = ([call(f"{n}:read.0") for n in tasks] for tasks in (range(6), range(6, 13)))
    rows = waterfall([*first, call("merge.0", name="merge"), *second], 0, 100).rows
    assert [(row.number, row.size if isinstance(row, Fold) else None) for row in rows] == [(1, 6), (7, None), (8, 7)]


def test_fan_out_steps_are_listed_by_item_index_even_if_they_start_out_of_order() -> None:
    (fold,) = waterfall([call(f"{n}:read.0") for n in (10, 2, 0, 1, 9)], 0, 100, unfold=1).rows
    assert isinstance(fold, Fold)
    assert [row.step.path for row in fold.shown] == [f"{n}:read.0" for n in (0, 1, 2, 9, 10)]


def test_long_wait_is_compressed_on_the_time_axis() -> None:
    steps = [call("a.0", 0, 100, "a"), call("b.0", 100, 480_100, "b"), call("c.0", 480_100, 480_300, "c")]
    drawn = waterfall(steps, 0, 480_300)
    assert [(row.bar.x, row.bar.width) for row in drawn.rows if row.bar] == [(0, 30), (30, 10), (40, 60)]
    assert [gap.seconds for gap in drawn.axis.gaps] == [480]


def test_steps_of_similar_length_are_drawn_to_scale() -> None:
    drawn = waterfall([call("a.0", 0, 60_000, "a"), call("b.0", 60_000, 100_000, "b")], 0, 100_000)
    assert [row.bar.width for row in drawn.rows if row.bar] == [60, 40]


def test_run_timeline_hides_and_counts_steps_beyond_the_row_limit() -> None:
    drawn = waterfall([call(f"s{n}.0", name=f"s{n}") for n in range(MAX_ROWS + 5)], 0, 100)
    assert (len(drawn.rows), drawn.hidden, isinstance(drawn.rows[0], Row)) == (MAX_ROWS, 5, True)


@pytest.mark.sharded
async def test_a_run_and_its_fork_link_to_each_other(mesh: Mesh, serve: Serve, browser: Browser) -> None:
    agent = Agent("docs")

    @agent.workflow("nap")
    async def nap(run: Run) -> None:
        await run.sleep(0.001)

    await serve(agent)
    run = await mesh.start("nap", id="first")
    await run.result(20)
    await (await run.fork("timer.0", id="second")).result(20)
    assert '<dt>Latest fork</dt><dd><a href="/runs/second">' in (await browser.get("/runs/first")).text
    assert '<dt>Fork of</dt><dd><a href="/runs/first">' in (await browser.get("/runs/second")).text
