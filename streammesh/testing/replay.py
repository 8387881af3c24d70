"""Replay testing of workflows against recorded journals."""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, cast

if TYPE_CHECKING:
    # Avoid importing the client in pytest sessions that never use these fixtures.
    from streammesh import Agent
    from streammesh.runs.engine.journal_records import Record


def assert_replays(
    workflow: Agent | Callable[..., Any],
    journal: str | Path | Sequence[Mapping[str, Any]],
    *,
    id: str | None = None,
    prefixes: bool = True,
    allow_drop: Collection[str] = (),
) -> None:
    """Fail the test unless the workflow replays the journal and every prefix of it, and reaches the recorded outcome.

    This checks all that ``streammesh run replay`` does. ``workflow`` is the workflow function or an `Agent` that
    declares it. ``journal`` is the result of `RunHandle.history`, or the path of a JSON Lines file.

    - ``id``: the run's ID, for a history from before release 0.9. Without the ID, arguments are not compared.
    - ``prefixes``: if False, only the whole journal is replayed, which is much faster for a long one.
    - ``allow_drop``: the stored fields that the new types may lose, such as ``["input.plan.seats"]``.
    """
    from streammesh.agent.agent import Agent
    from streammesh.errors import NonDeterminism
    from streammesh.runs.release_check import ReleaseCheck, exported_run
    from streammesh.runs.replay import read
    from streammesh.runs.workflow import Workflow
    from streammesh.wire.option_checks import several

    records = read(journal) if isinstance(journal, str | Path) else cast("list[Record]", list(journal))
    run, name, version = exported_run(records, id), str(records[0]["workflow"]), int(records[0]["version"])
    if not isinstance(workflow, Agent):
        code = Workflow.make(name, version, workflow)
    elif run.workflow in workflow.workflows:
        code = workflow.workflows[run.workflow]
    else:
        _fail(
            f"agent {workflow.name} has no workflow {run.workflow}; its workflows are: "
            f"{', '.join(workflow.workflows) or 'none'}"
        )
    prefix = f"{journal}: " if isinstance(journal, str | Path) else ""
    try:
        report = ReleaseCheck({run.workflow: code}, prefixes, [*several(allow_drop, "allow_drop")]).replay(run)
        losses = [f"{loss.problem}, or accept the loss with allow_drop=[{loss.field!r}]" for loss in report.losses]
        remark = "\n".join(losses) or report.remark
    except NonDeterminism as error:
        remark = str(error)
    if remark:
        _fail(f"{prefix}{remark}")


def _fail(message: str) -> NoReturn:
    # unittest does not count pytest's exception as a failure, even if pytest is installed.
    if pytest := sys.modules.get("pytest"):
        pytest.fail(message, pytrace=False)
    raise AssertionError(message)
