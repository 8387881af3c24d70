"""Keeps the open runs of release 0.3 on the behavior that their journals record."""

from __future__ import annotations

from streammesh import Run

_PATCH = "streammesh-llm"


def is_current(run: Run) -> bool:
    """Return whether the run's first LLM agent started on 0.4 or later. Call it whenever an LLM agent starts."""
    return run.patched(_PATCH)


def has_feature(run: Run, feature: str) -> bool:
    """Return whether the run gets a behavior of 0.4. An older run does, unless it has used the old behavior."""
    return is_current(run) or run.patched(f"{_PATCH}.{feature}")
