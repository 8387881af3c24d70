"""Load-balancing strategies for requests and directed tasks. Callers pass only agents that accept work.

Cached loads can be several seconds old, so two-choices is the default. Least-loaded needs fresh loads. With stale
loads, it sends every caller to the same agent, which is worse than a random choice.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from hashlib import blake2b
from typing import Protocol, TypeVar

#: `pull` selects no agent. The task stays in the queue until an agent with a free slot claims it.
STRATEGIES = ("pull", "two-choices", "round-robin", "affinity", "least-loaded")


class Choosable(Protocol):
    """A candidate agent. ``load`` is the fraction of its slots in use."""

    @property
    def id(self) -> str: ...

    @property
    def load(self) -> float: ...


_Candidate = TypeVar("_Candidate", bound=Choosable)


def two_choices(candidates: Sequence[_Candidate], rng: random.Random | None = None) -> _Candidate:
    """Return the less loaded of two random candidates, or the only candidate."""
    sampled = (rng or random).sample(candidates, min(2, len(candidates)))
    return min(sampled, key=lambda agent: agent.load)


def least_loaded(candidates: Sequence[_Candidate]) -> _Candidate:
    """Return the least loaded candidate, breaking ties by ID. The loads must be fresh."""
    return min(candidates, key=lambda agent: (agent.load, agent.id))


def affine(candidates: Sequence[_Candidate], key: str) -> _Candidate:
    """Choose by rendezvous hashing, so that a key keeps its agent for as long as the set of agents allows.

    When an agent leaves, only its own keys move.
    """
    return max(candidates, key=lambda agent: (blake2b(f"{key} {agent.id}".encode(), digest_size=8).digest(), agent.id))
