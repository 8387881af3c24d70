"""Latency and failure statistics for this process's requests to each peer."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import TypeVar

from streammesh.errors import AgentDied, RemoteError, RequestTimeout
from streammesh.routing.circuit_breaker import Breaker

MAX_OUTCOMES = 20
OUTCOME_WINDOW_S = 60.0
MAX_REPORTED_PEERS = 64
MAX_TRACKED_PEERS = 10_000

_T = TypeVar("_T")


@dataclass(slots=True)
class _Edge:
    breaker: Breaker = field(default_factory=Breaker)
    outcomes: deque[tuple[float, bool]] = field(default_factory=lambda: deque(maxlen=MAX_OUTCOMES))
    latency: float = 0.0

    def note(self, now: float, seconds: float, *, ok: bool) -> None:
        if ok:
            self.latency = seconds if not self.latency else 0.8 * self.latency + 0.2 * seconds
        self.outcomes.append((now, ok))

    def errors(self, now: float) -> float:
        recent = [ok for at, ok in self.outcomes if now - at <= OUTCOME_WINDOW_S]
        return 1 - sum(recent) / len(recent) if recent else 0.0


class PeerStats:
    """Per-peer request statistics and circuit breakers. Times are in seconds on the monotonic clock."""

    def __init__(self) -> None:
        self._edges: dict[str, _Edge] = {}

    def breaker(self, peer: str) -> Breaker:
        return self._edge(peer).breaker

    async def watch(self, peer: str, request: Awaitable[_T]) -> _T:
        """Await a request and record its outcome. Errors, crashes and timeouts count as failures. Refusals do not."""
        started = time.monotonic()
        try:
            answer = await request
        except (AgentDied, RequestTimeout, RemoteError):
            self._edge(peer).note(time.monotonic(), 0.0, ok=False)
            raise
        self._edge(peer).note(now := time.monotonic(), now - started, ok=True)
        return answer

    def resting(self, now: float) -> set[str]:
        """Return the peers whose breakers currently block requests. Peers that are due for a probe are excluded."""
        return {peer for peer, edge in self._edges.items() if not edge.breaker.allows(now)}

    def forget(self, peer: str) -> None:
        """Remove a peer that left or died."""
        self._edges.pop(peer, None)

    def facts(self, now: float) -> dict[str, list[float]]:
        """Return [latency in ms, failure rate, 1 if the breaker is open] for up to 64 peers, failing peers first.

        The failure rate covers up to 20 outcomes from the last minute. Values are rounded to hide small changes.
        """
        found = [
            (peer, [_coarse(edge.latency * 1000), round(edge.errors(now), 1), int(not edge.breaker.allows(now))])
            for peer, edge in self._edges.items()
            if edge.outcomes
        ]
        found.sort(key=lambda item: (-item[1][2], -item[1][1], item[0]))
        return dict(found[:MAX_REPORTED_PEERS])

    def _edge(self, peer: str) -> _Edge:
        found = self._edges.get(peer)
        if found is None:
            if len(self._edges) >= MAX_TRACKED_PEERS:
                self._edges.clear()
            found = self._edges[peer] = _Edge()
        return found


def _coarse(number: float) -> float:
    """Round to steps of about 20%, so that noise does not cause gossip updates."""
    step = 0.1
    while step * 1.2 < number:
        step *= 1.2
    return round(step, 1)
