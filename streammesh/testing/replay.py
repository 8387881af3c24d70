"""Replay testing of workflows against recorded journals."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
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
) -> None:
    """Fail the test unless the workflow replays the journal and every prefix of it, and reaches the recorded outcome.

    ``workflow`` is the workflow function or an `Agent` that declares it. ``journal`` is a list of records or the path
    of a JSON Lines file. Pass the original run's ``id`` if the workflow uses random numbers, UUIDs or child runs.
    Without the ID, the only arguments that are compared are the dataclasses and models of local steps.
    With ``prefixes=False``, only the whole journal is replayed, which is much faster for a long one.
    """
    from streammesh.agent.agent import Agent
    from streammesh.errors import NonDeterminism
    from streammesh.runs.replay import read, replay, replay_every_prefix
    from streammesh.runs.workflow import Workflow

    records = read(journal) if isinstance(journal, str | Path) else cast("list[Record]", list(journal))
    name, version = str(records[0]["workflow"]), int(records[0]["version"])
    if isinstance(workflow, Agent):
        stream = name if version == 1 else f"{name}@{version}"
        if stream not in workflow.workflows:
            _fail(
                f"agent {workflow.name} has no workflow {stream}; its workflows are: "
                f"{', '.join(workflow.workflows) or 'none'}"
            )
        code = workflow.workflows[stream]
    else:
        code = Workflow.make(name, version, workflow)
    prefix = f"{journal}: " if isinstance(journal, str | Path) else ""
    try:
        remark = (replay_every_prefix if prefixes else replay)(code, records, id=id).remark
    except NonDeterminism as error:
        remark = str(error)
    if remark:
        _fail(f"{prefix}{remark}")


def _fail(message: str) -> NoReturn:
    # unittest does not count pytest's exception as a failure, even if pytest is installed.
    if pytest := sys.modules.get("pytest"):
        pytest.fail(message, pytrace=False)
    raise AssertionError(message)
