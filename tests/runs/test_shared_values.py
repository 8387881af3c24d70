"""Values that a workflow keeps using after passing them to a step or compensation, and tasks it never awaits."""

from __future__ import annotations

import asyncio
import contextlib
import csv
import functools
import gc
import io
import itertools
import sys
import zipfile
from collections.abc import AsyncIterator
from dataclasses import MISSING
from importlib import import_module
from pathlib import Path
from typing import Any, ClassVar
from xml.etree.ElementTree import Element

import anyio
import numpy as np
import pytest
from django.utils.datastructures import MultiValueDict

from streammesh import Agent, Mesh, Run, injected
from streammesh.errors import RunFailed
from streammesh.runs.engine.cpython.event_loop import MAX_UNWIND_ATTEMPTS
from streammesh.runtime.argument_copies import LARGE_ITEMS, Tables, copied, snapshot
from streammesh.testing import run_until_idle
from tests.support.eventually import eventually
from tests.support.library import reaches
from tests.support.serving import serving

pytestmark = pytest.mark.sharded


def release_here(request: dict[str, int]) -> int:
    return request["seat"]


@pytest.mark.parametrize("way", ["name", "declared", "step"])
async def test_compensation_arguments_are_unaffected_by_mutations_after_registration(
    mesh: Mesh, way: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("theatre")

    @agent.capability("release")
    async def release(request: dict[str, int]) -> int:
        return request["seat"]

    undos: dict[str, Any] = {"name": "release", "declared": release, "step": release_here}

    @agent.workflow("book")
    async def book(run: Run) -> None:
        request: dict[str, int] = {}
        async with run.saga() as saga:
            for request["seat"] in (1, 2, 3):
                saga.undo(undos[way], request=request)
            raise ValueError("sold out")

    run = await mesh.start("book")
    await run_until_idle(mesh, agent)
    assert [record["result"] for record in await run.history() if "result" in record] == [3, 2, 1]
    assert caplog.text.count("have changed since saga.undo") == 2


def change(numbers: Any, parts: dict[str, Element]) -> None:
    numbers *= 2
    parts["head"].set("signed", "yes")


async def test_step_receives_copies_of_arrays_and_xml_elements(mesh: Mesh) -> None:
    agent = Agent("office")

    @agent.workflow("file")
    async def file(run: Run) -> list[Any]:
        numbers, head = np.array([1, 3]), Element("head")
        await run.step(change, numbers, {"head": head})
        return [numbers.tolist(), head.attrib]

    run = await mesh.start("file")
    await run_until_idle(mesh, agent)
    assert await run.result() == [[1, 3], {}]


def test_steps_share_the_copy_of_a_large_array_until_it_changes() -> None:
    numbers, tables = np.zeros(LARGE_ITEMS), Tables()

    def copy() -> Any:
        return copied(change, ({"of": numbers},), {}, tables=tables)[1][0]["of"]

    first = copy()
    assert copy() is first is not numbers
    first[0] = 1
    assert copy()[0] == 0


@pytest.mark.parametrize("parks", [True, False])
async def test_error_of_a_referenced_but_unawaited_asyncio_task_is_logged(
    mesh: Mesh, parks: bool, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("office")

    async def remind() -> None:
        raise KeyError("no address")

    @agent.workflow("wait")
    async def wait(run: Run) -> None:
        reminder = asyncio.create_task(remind())
        await (run.signal("go") if parks else asyncio.sleep(0))
        reminder.cancel()

    async with serving(mesh, agent):
        run = await mesh.start("wait")
        await reaches(run, "parked" if parks else "succeeded")
        await eventually(lambda: "KeyError: 'no address'" in caplog.text)
        await run.terminate()


def test_copy_of_a_multidict_keeps_all_values_of_a_key() -> None:
    form = MultiValueDict({"a": [{"x": 1}, {"x": 2}]})
    assert snapshot(form).getlist("a") == [{"x": 1}, {"x": 2}]


class Report:
    def __init__(self) -> None:
        self.text, self.packed, self.notes = io.StringIO(), io.BytesIO(), io.StringIO()
        self.rows, self.archive = csv.writer(self.text), zipfile.ZipFile(self.packed, "w")

    def render(self) -> list[Any]:
        self.rows.writerow([1, 2])
        self.archive.close()
        self.notes.write("rendered")
        return [self.text.getvalue(), self.packed.getvalue()[:2].decode()]


async def test_step_gets_the_original_buffer_if_an_uncopyable_writer_writes_to_that_buffer(mesh: Mesh) -> None:
    agent = Agent("office")

    def write(text: io.StringIO, rows: Any) -> str:
        rows.writerow([3])
        return text.getvalue()

    @agent.workflow("report")
    async def report(run: Run) -> list[Any]:
        one, text, letter = Report(), io.StringIO(), io.StringIO("dear")
        async with run.saga() as saga:
            # The run leads to this one, and does not write there.
            saga.undo(lambda: letter)
            assert [await run.step(lambda: run.id and letter.read()) for _ in range(2)] == ["dear", "dear"]
        return [*await run.step(one.render), await run.step(write, text, csv.writer(text)), one.notes.getvalue()]

    async with serving(mesh, agent):
        assert await (await mesh.start("report")).result(20) == ["1,2\r\n", "PK", "3\r\n", ""]
    assert snapshot(Report()).render() == ["1,2\r\n", "PK"]


@pytest.mark.parametrize("recorded", [True, False])
def test_client_from_a_package_installed_outside_site_packages_is_passed_by_reference(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recorded: bool
) -> None:
    """As `pip install --target` leaves it, beside the files of the application."""
    source = "import threading\nclass Client:\n    def __init__(self): self.lock, self.pool = threading.Lock(), []"
    for name, text in {"web/__init__.py": source, "web-1.dist-info/RECORD": "web/__init__.py,,\n" * recorded}.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "web", None)
    del sys.modules["web"]
    client = import_module("web").Client()
    assert (snapshot(client) is client) == recorded


class Payments:
    """A client whose answers are no JSON."""

    refunded: ClassVar[list[str]] = []

    def refund(self, order: str) -> None:
        self.refunded.append(order)


@functools.cache
def payments() -> Payments:
    return Payments()


def cancel(order: str) -> Payments:
    payments().refund(order)
    return payments()


@pytest.mark.parametrize("way", ["cached client", "result without JSON", "object of the run"])
async def test_compensation_function_runs_as_a_step_unless_bound_to_an_object_created_by_the_run(
    mesh: Mesh, way: str, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("shop")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        async with run.saga() as saga:
            undo = payments().refund if way == "cached client" else cancel if "JSON" in way else Payments().refund
            saga.undo(undo, mesh.namespace)
            raise KeyError("lamp")

    async with serving(mesh, agent):
        run = await mesh.start("order")
        await reaches(run, "failed")
    assert Payments.refunded.count(mesh.namespace) == 1
    is_step = any(record["what"] == "step" for record in await run.history())
    warned = "compensation Payments.refund is not journaled" in caplog.text
    assert (is_step, warned) == ((False, True) if way == "object of the run" else (True, False))


async def test_asyncio_task_that_keeps_suppressing_cancellation_at_run_end_is_abandoned_and_logged(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent, turns = Agent("shop"), itertools.count()

    @agent.workflow("order")
    async def order(run: Run) -> None:
        async def remind() -> None:
            while next(turns) < 5 * MAX_UNWIND_ATTEMPTS:
                with contextlib.suppress(BaseException):
                    await run.signal("remind")

        reminder = asyncio.create_task(remind())
        await asyncio.sleep(0)
        assert not reminder.done()

    async with serving(mesh, agent):
        await (await mesh.start("order")).result(20)
    gc.collect()
    assert next(turns) < 2 * MAX_UNWIND_ATTEMPTS
    said = "a task keeps catching GeneratorExit and was abandoned; write `except Exception`, not a bare `except:`"
    assert f"{said} [{__file__}" in caplog.text


async def test_swallowed_continue_as_new_is_logged_with_its_location(
    mesh: Mesh, caplog: pytest.LogCaptureFixture
) -> None:
    agent = Agent("shop")

    @agent.workflow("poll")
    async def poll(run: Run) -> None:
        async def again() -> None:
            run.continue_as_new()

        await asyncio.gather(again(), return_exceptions=True)

    async with serving(mesh, agent):
        await (await mesh.start("poll")).result(20)
    (said,) = (one for one in caplog.records if "without continuing as new" in one.getMessage())
    assert (said.levelname, f"[{__file__}:" in said.getMessage()) == ("ERROR", True)


def test_anyio_lock_is_not_copied() -> None:
    for lock in (anyio.Lock(), anyio.Semaphore(1)):
        assert snapshot(lock) is lock


async def refund_later(order: str, client: Payments = injected) -> None:
    client.refund(order)


def refund_now(order: str, client: Payments = injected):
    client.refund(order)
    return client


@pytest.mark.parametrize("undo", [refund_later, refund_now, functools.partial(refund_now)])
async def test_compensation_receives_lifespan_resources(mesh: Mesh, undo: Any) -> None:
    agent = Agent("shop")

    @agent.lifespan
    async def connect() -> AsyncIterator[Payments]:
        yield Payments()

    @agent.workflow("order")
    async def order(run: Run) -> None:
        with contextlib.suppress(KeyError):
            async with run.saga() as saga:
                saga.undo(undo, mesh.namespace)
                raise KeyError("lamp")

    async with serving(mesh, agent):
        await (await mesh.start("order")).result(20)
    assert Payments.refunded.count(mesh.namespace) == 1


class Outbox:
    def __init__(self) -> None:
        self.sent: list[str] = []

    def add(self, line: str) -> None:
        self.sent.append(line)


UNSET, OUTBOX, SEEN = object(), Outbox(), list[str]()


@pytest.mark.parametrize("by_partial", [False, True])
async def test_sentinels_and_shared_services_in_workflow_default_arguments_are_not_copied(
    mesh: Mesh, by_partial: bool
) -> None:
    async def notify(run: Run, name: Any = UNSET, other: Any = MISSING, outbox: Any = OUTBOX, seen: Any = SEEN):
        await run.step(outbox.add, run.id)
        seen.append(run.id)
        return [name is UNSET, other is MISSING, len(seen)]

    agent, outbox = Agent("shop"), Outbox() if by_partial else OUTBOX
    agent.workflow("notify")(functools.partial(notify, outbox=outbox) if by_partial else notify)
    async with serving(mesh, agent):
        for _ in range(2):
            run = await mesh.start("notify")
            assert (await run.result(20), outbox.sent[-1:]) == ([True, True, 1], [run.id])


def yields():
    yield


async def test_generator_as_a_compensation_counts_as_failed(mesh: Mesh) -> None:
    agent = Agent("shop")

    @agent.workflow("order")
    async def order(run: Run) -> None:
        async with run.saga() as saga:
            saga.undo(yields)
            raise KeyError("lamp")

    async with serving(mesh, agent):
        with pytest.raises(RunFailed, match="could not be undone"):
            await (await mesh.start("order")).result(20)
