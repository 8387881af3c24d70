"""Finds the agent that made a declaration after `Agent.include`, and the agents whose resources it may use."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from streammesh.errors import ConfigError
from streammesh.handlers.handler import Handler
from streammesh.handlers.lifespan import Lifespan, SearchOrder


class Declaring(Protocol):
    """An agent. Its declarations include those that it has copied from the agents in ``_included``."""

    @property
    def lifespans(self) -> Sequence[Lifespan]: ...

    @property
    def _included(self) -> Sequence[Declaring]: ...

    def _declarations(self) -> Iterable[object]: ...


def descendants(agents: Iterable[Declaring]) -> list[Declaring]:
    """Return the agents that ``agents`` include, directly or indirectly."""
    found = list(dict.fromkeys(child for agent in agents for child in agent._included))
    for agent in found:
        found += [child for child in agent._included if child not in found]
    return found


def add_listeners(mine: dict[str, Callable[..., Any]], theirs: Mapping[str, Callable[..., Any]]) -> None:
    """Merge the handlers for messages or ballots that are addressed to a process, and not to one of its roles."""
    for subject, function in theirs.items():
        mine[subject] = function if mine.get(subject, function) is function else partial(ambiguous, subject)


async def ambiguous(subject: str, _: object) -> None:
    """Stand in for several roles, when a process must give one answer."""
    raise ConfigError(
        f"several included agents handle {subject!r} in this process; ask them with roles=, or run them in separate "
        "processes"
    )


def own_lifespans(agent: Declaring) -> list[Lifespan]:
    """Return the lifespans that were declared on the agent itself."""
    return [item for item in agent.lifespans if not any(item in other.lifespans for other in agent._included)]


def search_orders(root: Declaring) -> Callable[[object], SearchOrder]:
    """Return the function that gives the `SearchOrder` of each declaration that ``root`` serves.

    The search starts at the declaring agent, continues with the agents that it includes, and then repeats this for the
    agents that include it.
    """
    agents = [root, *descendants([root])]
    own = {agent: own_lifespans(agent) for agent in agents}
    held = {agent: {_identity(declaration) for declaration in agent._declarations()} for agent in agents}
    owners: dict[int, list[Declaring]] = {}
    for agent in agents:
        for key in held[agent].difference(*(held[child] for child in agent._included)) & held[root]:
            owners.setdefault(key, []).append(agent)

    def order_from(level: Sequence[Declaring]) -> SearchOrder:
        tiers = []
        while level:
            tiers += [[own[agent] for agent in tier if own[agent]] for tier in (level, descendants(level))]
            level = [agent for agent in agents if any(child in level for child in agent._included)]
        return [tier for tier in tiers if tier]

    by_owners = {group: order_from(group) for group in {(root,), *map(tuple, owners.values())}}
    orders = {key: by_owners[tuple(group)] for key, group in owners.items()}
    return lambda declaration: orders.get(_identity(declaration), by_owners[root,])


def _identity(declaration: object) -> int:
    """Keep equal declarations of two agents apart, but a handler together with its `unisolated` copy."""
    return id(declaration.takes if isinstance(declaration, Handler) else declaration)
