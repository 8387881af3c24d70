"""Routing of requests and directed tasks, with strategies, circuit breakers and safe retries.

The router chooses from the cached roster, and refreshes it once before raising `NoCapableAgent`. A request moves to
another agent only if the first certainly did not run it. After a crash, only idempotent requests are retried.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping
from datetime import timedelta
from itertools import count
from typing import Any

from streammesh.errors import (
    AgentDied,
    Backpressure,
    ConfigError,
    InvalidPayload,
    MeshError,
    NoCapableAgent,
    NotUnderstood,
    Refused,
    RemoteError,
    RequestTimeout,
    UnknownAgent,
)
from streammesh.messaging.messages import Messages, check_type
from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.roster import Roster, why_none
from streammesh.routing.peer_stats import PeerStats
from streammesh.routing.strategies import STRATEGIES, affine, least_loaded, two_choices
from streammesh.tasks.chosen_agent import Chosen
from streammesh.wire.names import check_name
from streammesh.wire.option_checks import seconds_left, switch, whole
from streammesh.wire.text_checks import check_text, shown

_REASON_TEXTS = {
    "none_registered": "no agent offers it",
    "all_paused": "the capability is paused; resume it with `streammesh caps resume`",
    "all_draining": "all matching agents are starting or draining",
    "all_suspect": "all matching agents have missed heartbeats",
    "all_full": "no matching agent has a free slot",
    "all_open": "all matching agents recently failed to answer, and their circuit breakers are open",
    "all_tried": "all matching agents have been tried",
}

#: Ends the reply of lua/inbox_drain.lua to a request that arrived too late in a drain.
UNREAD = "; it never read the request"


class Router:
    """Chooses among the agents in a roster on behalf of one client."""

    def __init__(self, roster: Roster, messages: Messages, edges: PeerStats) -> None:
        self._roster = roster
        self._messages = messages
        self._edges = edges
        self._turns = count()

    async def for_task(self, capability: str, strategy: str, affinity: str | None) -> str:
        """Return the ID of the agent that should receive a task. Raises `NoCapableAgent`."""
        failure = f"no live agent can accept {capability!r} tasks"
        return Chosen(
            (await self._choose(lambda peer: capability in peer.capabilities, failure, strategy, affinity)).id
        )

    async def affine(self, capability: str, key: str) -> str:
        """Return the ID of the agent for an affinity key, or '' if no agent can accept the task now."""
        try:
            return str(await self.for_task(capability, "affinity", key))
        except NoCapableAgent:
            return ""

    async def find(
        self,
        capability: str,
        *,
        paused: bool = False,
        version: int | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> list[AgentInfo]:
        """Return the agents that offer a capability. Agents with free slots come first, ordered by load.

        ``version`` must match, and ``metadata`` must be a subset of the capability's metadata. If no agent can start a
        task now, raises `NoCapableAgent` with the ``reason`` none_registered, all_draining, all_suspect, all_full, or
        all_paused (if ``paused`` is True).
        """

        def matching(known: list[AgentInfo]) -> list[AgentInfo]:
            return [peer for peer in known if peer.skill(capability).fits(version, metadata)]

        offering = self._roster.known(capability) if self._roster.followers else await self._roster.peers(capability)
        offering = matching(offering)
        available = [peer for peer in offering if peer.willing and not peer.full]
        if not available or paused:
            offering = matching(await self._roster.peers(capability, fresh=True))
            available = [peer for peer in offering if peer.willing and not peer.full]
        if not available or paused:
            failure = f"no agent can start a task of {_described(capability, version, metadata)} now"
            raise _no_capable_agent(failure, why_none(offering, paused=paused))
        return sorted(offering, key=lambda peer: (not peer.willing, peer.full, peer.load, peer.id))

    async def _choose(
        self,
        offers: Callable[[AgentInfo], bool],
        failure: str,
        strategy: str,
        affinity: str | None,
        tried: Collection[str] = (),
    ) -> AgentInfo:
        if affinity is not None:
            strategy, affinity = "affinity", check_text(affinity, "affinity")
        if strategy not in STRATEGIES[1:] or (strategy == "affinity" and affinity is None):
            raise ConfigError(
                f"invalid strategy={shown(strategy)} for choosing an agent: expected one of "
                f"{', '.join(STRATEGIES[1:])}; 'affinity' also requires affinity=KEY"
            )
        offering: list[AgentInfo] = []
        for fresh in (True,) if strategy == "least-loaded" else (False, True):
            offering = [peer for peer in await self._roster.peers(fresh=fresh) if offers(peer)]
            now = time.monotonic()
            available = [
                peer
                for peer in offering
                if peer.willing and peer.id not in tried and self._edges.breaker(peer.id).allows(now)
            ]
            if available:
                return self._apply_strategy(available, strategy, affinity or "")
        untried = [peer for peer in offering if peer.id not in tried]
        reason = why_none(offering) if not any(peer.willing for peer in untried) else "all_open"
        raise _no_capable_agent(failure, "all_tried" if offering and not untried else reason)

    def _apply_strategy(self, available: list[AgentInfo], strategy: str, key: str) -> AgentInfo:
        match strategy:
            case "affinity":
                return affine(available, key)
            case "least-loaded":
                return least_loaded(available)
            case "round-robin":
                return available[next(self._turns) % len(available)]
            case _:
                # Prefer agents with a free slot, because a task waits in the inbox of a full agent.
                return two_choices([peer for peer in available if not peer.full] or available)

    async def request(
        self,
        type: str,
        payload: Any,
        timeout: float | timedelta,
        *,
        strategy: str,
        affinity: str | None,
        retries: int,
        idempotent: bool,
        capability: Any = None,
        version: int | None = None,
        metadata: Mapping[str, str] | None = None,
    ) -> Any:
        """Send a request to an agent that handles ``type``, trying up to ``retries`` others. See `Mesh.request`."""
        timeout = seconds_left(timeout, "timeout", least=0.001, error=InvalidPayload)
        retries, type, idempotent = whole(retries, "retries"), check_type(type), switch(idempotent, "idempotent")
        deadline = asyncio.get_running_loop().time() + timeout
        offers, failure = _request_filter(type, capability, version, metadata)
        tried: list[str] = []
        error: MeshError | None = None
        while True:
            try:
                to = (await self._choose(offers, failure, strategy, affinity, tried)).id
            except NoCapableAgent:
                if error is not None:
                    raise error from None
                raise
            remaining_s = deadline - asyncio.get_running_loop().time()
            if error is not None and remaining_s <= 0:
                raise error
            try:
                return await self._ask(to, type, payload, max(remaining_s, 0.001))
            except (UnknownAgent, NotUnderstood, Refused, Backpressure) as rejection:
                # The agent did not run the request, so a retry is safe.
                error = rejection
            except AgentDied as died:
                if not (idempotent or str(died).endswith(UNREAD)):
                    raise
                error = died
            tried.append(to)
            if len(tried) > retries:
                raise error

    async def _ask(self, to: str, type: str, payload: Any, timeout: float) -> Any:
        breaker = self._edges.breaker(to)
        breaker.begin(time.monotonic())
        try:
            answer = await self._edges.watch(to, self._messages.request(to, type, payload, timeout))
        except (AgentDied, RequestTimeout):
            breaker.failed(time.monotonic())
            raise
        except (RemoteError, Refused, NotUnderstood):
            breaker.succeeded()
            raise
        except BaseException:
            breaker.forget()
            raise
        breaker.succeeded()
        return answer


def _request_filter(
    type: str, capability: Any, version: int | None, metadata: Mapping[str, str] | None
) -> tuple[Callable[[AgentInfo], bool], str]:
    """Return a test for the agents that may answer a request, and the error message for when there are none."""
    if capability is None and (version is not None or metadata):
        raise ConfigError(
            "version= and metadata= require capability=, because they are properties of a capability; pass "
            "capability= too"
        )
    failure = f"no live agent can answer {type!r}"
    if capability is not None:
        capability = check_name(capability, "capability")
        failure += f" among those that offer {_described(capability, version, metadata)}"

    def offers(peer: AgentInfo) -> bool:
        if type not in peer.types:
            return False
        return capability is None or (
            capability in peer.capabilities and peer.skill(capability).fits(version, metadata)
        )

    return offers, failure


def _described(capability: str, version: int | None, metadata: Mapping[str, str] | None) -> str:
    details = [f"version {version}"] if version is not None else []
    details += [f"{name}={value}" for name, value in (metadata or {}).items()]
    return f"{capability!r} ({', '.join(details)})" if details else repr(capability)


def _no_capable_agent(failure: str, reason: str) -> NoCapableAgent:
    return NoCapableAgent(f"{failure}: {_REASON_TEXTS[reason]} ({reason}); see `streammesh agents ls`", reason=reason)
