"""A run's life is the token that tells apart the runs of one ID. See `life_of` in lua/lib/journal.lua."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime


def is_derived(life: str) -> bool:
    """Return whether a life comes from the run's cause. Such a life says nothing about when the run started."""
    return len(life) == 9 and life[0].isalpha()


def life_at(time: str) -> str:
    """Return the life of a run without a cause that started at an ISO 8601 time."""
    ms, life = 0, ""
    with suppress(ValueError):
        ms = round(datetime.fromisoformat(time).timestamp() * 1000)
    while ms > 0:
        ms, digit = divmod(ms, 36)
        life = "0123456789abcdefghijklmnopqrstuvwxyz"[digit] + life
    return life or "0"
