"""The strategies that choose one of several agents, for directed requests and tasks: plain functions of their loads.

The caller passes only agents that are willing. Loads come from memory and are up to some seconds old: that is why
two-choices is the default, and least-loaded needs loads that were read for this choice. With old ones it sends
everybody to the same agent, which is worse than a random choice.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from hashlib import blake2b
from typing import Protocol, TypeVar

#: The names of the strategies; `pull` chooses nobody: any agent with room takes the task from the queue.
STRATEGIES = ("pull", "two-choices", "round-robin", "affinity", "least-loaded")


class Choosable(Protocol):
    """The facts that a strategy needs of a candidate: its id, and the share of its slots in use."""

    @property
    def id(self) -> str: ...

    @property
    def load(self) -> float: ...


_Any = TypeVar("_Any", bound=Choosable)


def two_choices(candidates: Sequence[_Any], rng: random.Random | None = None) -> _Any:
    """The less loaded of two candidates drawn at random; a single candidate is returned as it is."""
    drawn = (rng or random).sample(candidates, min(2, len(candidates)))
    return min(drawn, key=lambda one: one.load)


def least_loaded(candidates: Sequence[_Any]) -> _Any:
    """The least loaded of all, by id where loads are equal. Only for loads read for this very choice."""
    return min(candidates, key=lambda one: (one.load, one.id))


def affine(candidates: Sequence[_Any], key: str) -> _Any:
    """The same agent for the same ``key`` as long as it is there:
    rendezvous hashing, so that an agent that leaves moves only its own keys."""
    return max(candidates, key=lambda one: (blake2b(f"{key} {one.id}".encode(), digest_size=8).digest(), one.id))
