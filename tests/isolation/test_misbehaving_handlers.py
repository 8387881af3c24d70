"""A misbehaving handler in a worker process or RQ work horse gets the right error, and the next task succeeds."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.isolation.conftest import AtWork
from tests.isolation.expected_outcome import Deed
from tests.isolation.handler_cases import DEEDS

#: Each job of RQ imports the handler's module anew; of the others one is like the other.
QUICK = {"adds", "takes-an-order", "is-refused", "leaves", "leaves-at-once-in-good-order", "crashes", "prints", "reads"}
QUICK |= {"leaves-other-timers", "leaves-few-files", "leaves-files-open"}
CASES = [
    pytest.param(isolation, one, id=f"{isolation}-{one.name}", marks=marks)
    for isolation in ("process", "rq")
    for one in DEEDS
    # A work-horse has no wire of the agent: RQ connects anew.
    if (isolation, one.name) != ("rq", "closes-all-files")
    for marks in [() if isolation == "process" or one.name in QUICK else pytest.mark.slow]
]


@pytest.mark.parametrize(("isolation", "one"), CASES)
def test_misbehaving_handler_does_not_crash_the_agent_or_break_the_next_task(
    deeds: AtWork, isolation: str, one: Deed, tmp_path: Path
) -> None:
    payload = {**one.payload, "path": str(tmp_path / "flag")} if "path" in one.payload else one.payload
    task = deeds.mesh.enqueue(f"{isolation}-{one.name}", payload)
    if (isolation, one.name) == ("rq", "writes-to-all-files"):
        # Its answer goes by the server, and the agent skips the lines in its pipe that it does not know.
        assert task.result(timeout=30) is None
    elif isinstance(one.becomes, tuple):
        kind, said = one.becomes
        with pytest.raises(kind, match=f"(?s){said}"):
            task.result(timeout=30)
    else:
        assert task.result(timeout=30) == one.becomes
    assert deeds.mesh.call(f"{isolation}-plain", {"n": 7}, timeout=30) == 7
    assert deeds.process.poll() is None
    # A work-horse ends after each job: there is nothing to tell.
    if one.says and not (isolation == "rq" and "left behind" in one.says):
        deeds.says(one.says)


@pytest.mark.parametrize("name", ["sets-its-context", "sets-its-context-in-a-loop"])
def test_context_variables_do_not_leak_between_tasks(deeds: AtWork, name: str) -> None:
    found = [deeds.mesh.call(name, timeout=30) for _ in range(3)]
    assert found == [["nobody", "0.3333333333333333333333333333"]] * 3


def test_environ_sys_path_and_recursion_limit_are_restored_for_the_next_task(deeds: AtWork) -> None:
    found = [deeds.mesh.call("process-takes-away-its-surroundings", timeout=30) for _ in range(2)]
    assert found == [[True, True, True]] * 2


@pytest.mark.parametrize("way", ["redirected", "closed", "impatient"])
def test_next_task_can_print_after_a_task_tampers_with_the_output_streams(deeds: AtWork, way: str) -> None:
    assert deeds.mesh.call(f"process-leaves-its-output-{way}", timeout=30) == "ok"
    assert deeds.mesh.call("process-speaks", words=f"after it was {way}", timeout=30)
    deeds.says(f"after it was {way}\n")
    deeds.says(f"after it was {way} again\n")
