"""Replays recorded journals in a test."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    # Only for the type checker: a test session that uses no fixture of these should not pay for the client.
    from streammesh import Agent


def assert_replays(
    workflow: Agent | Callable[..., Any], journal: str | Path | Sequence[Mapping[str, Any]], *, id: str | None = None
) -> None:
    """Fail unless the code of a workflow fits a recorded journal: all of it, every prefix, and the recorded end.

    ``workflow`` is the function, or an Agent that has it; ``journal`` a list of records, or the path of a file with one
    a line; ``id`` the run's, where its random numbers (random, uuid) or children matter.
    """
    from streammesh.agent.agent import Agent
    from streammesh.errors import NonDeterminism
    from streammesh.runs.replay import read, replay_every_prefix
    from streammesh.runs.workflow import Workflow

    records = read(journal) if isinstance(journal, str | Path) else list(journal)
    name, version = str(records[0]["workflow"]), int(records[0]["version"])
    if isinstance(workflow, Agent):
        stream = name if version == 1 else f"{name}@{version}"
        if stream not in workflow.workflows:
            pytest.fail(
                f"agent {workflow.name} has no workflow {stream}; it has {', '.join(workflow.workflows) or 'none'}"
            )
        code = workflow.workflows[stream]
    else:
        code = Workflow.make(name, version, workflow)
    where = f"{journal}: " if isinstance(journal, str | Path) else ""
    try:
        remark = replay_every_prefix(code, records, id=id).remark
    except NonDeterminism as error:
        remark = str(error)
    if remark:
        pytest.fail(f"{where}{remark}", pytrace=False)
