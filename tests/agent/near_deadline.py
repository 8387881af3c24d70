"""A deadline that passes while its task runs, however long the task waits for its start."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from streammesh.agent.claiming.timing import ServerClock


def near_deadline(monkeypatch: pytest.MonkeyPatch, seconds: float) -> datetime:
    """Return a distant deadline, and stop the agents' estimate of the Redis time ``seconds`` before it."""
    deadline = datetime.now(UTC) + timedelta(hours=1)
    monkeypatch.setattr(ServerClock, "now", lambda _: (deadline.timestamp() - seconds) * 1000)
    return deadline
