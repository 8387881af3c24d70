"""Selects the capabilities and workflows that a gateway exposes."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Any, Literal

from streammesh.client.mesh import Mesh
from streammesh.errors import ConfigError
from streammesh.gateway.offers import read_offers
from streammesh.gateway.outbound.workflows import OUTBOUND_PREFIX
from streammesh.text.printable import logger

CACHE_S = 1.0
_RULE = re.compile(r"([a-z0-9._*?-]+)(?::(auto|inline|task|required))?((?::(?:public|detach|human))*)")
_log = logger("streammesh.gateway")


@dataclass(frozen=True, slots=True)
class Exposed:
    """A capability or workflow that callers may start. ``input`` and ``output`` are JSON Schemas."""

    name: str
    kind: Literal["capability", "workflow"]
    description: str
    input: dict[str, Any]
    output: dict[str, Any] | None
    mode: str = "auto"
    public: bool = False
    version: int = 1
    #: An MCP client's disconnection does not cancel a call.
    detached: bool = False
    #: A model may not answer a call's questions.
    human: bool = False
    #: The schema that input is validated against. Callers see ``input``, which omits coercions.
    accepted: dict[str, Any] = field(default_factory=dict)


class Catalog:
    """The offers that match the rules in ``expose``, each of the form ``PATTERN[:MODE][:FLAG]...``."""

    def __init__(self, mesh: Mesh, expose: Iterable[str]) -> None:
        self._mesh = mesh
        self._rules = []
        for rule in [expose] if isinstance(expose, str) else expose:
            if not (parts := _RULE.fullmatch(rule)):
                raise ConfigError(
                    f"cannot expose {rule!r}: expected PATTERN[:auto|inline|task|required][:public][:detach][:human], "
                    "such as 'digest*'"
                )
            self._rules.append((parts[1], parts[2] or "auto", parts[3].split(":")))
        # An exact name overrides a wildcard.
        self._rules.sort(key=lambda rule: "*" in rule[0] or "?" in rule[0])
        self._unchecked = {rule[0] for rule in self._rules}
        self._cached: dict[str, Exposed] = {}
        self._read_at = float("-inf")
        self._reading: asyncio.Task[None] | None = None

    async def exposed(self) -> Mapping[str, Exposed]:
        """Return the exposed offers by name. Concurrent requests share one read, and also its failure."""
        if time.monotonic() - self._read_at > CACHE_S:
            if self._reading is None or self._reading.done():
                self._reading = asyncio.create_task(self._read())
                self._reading.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.shield(self._reading)
        return self._cached

    def is_human(self, name: str) -> bool:
        """Return whether any rule has the flag `human`. Naming a workflow again must not lift the restriction."""
        return any("human" in flags and fnmatchcase(name, pattern) for pattern, _, flags in self._rules)

    async def _read(self) -> None:
        found: dict[str, Exposed] = {}
        offers = await read_offers(self._mesh)
        while self._unchecked:
            pattern = self._unchecked.pop()
            if not any(fnmatchcase(offer.name, pattern) for offer in offers):
                _log.warning("nothing matches the exposed name %r yet; check its spelling, or start its agent", pattern)
        for offer in offers:
            rule = next((rule for rule in self._rules if fnmatchcase(offer.name, rule[0])), None)
            # A workflow hides a capability of the same name, which it may guard with an approval.
            if rule is None or offer.name.startswith("streammesh.") or (offer.name in found and offer.kind == "task"):
                continue
            # An outbound call uses the agent's credentials, so only its exact name exposes it.
            if offer.name.startswith(OUTBOUND_PREFIX) and rule[0] != offer.name:
                continue
            kind: Literal["capability", "workflow"] = "capability" if offer.kind == "task" else "workflow"
            schema = offer.input or {"type": "object"}
            found[offer.name] = Exposed(
                offer.name,
                kind,
                offer.description,
                schema,
                offer.output,
                mode=rule[1],
                public="public" in rule[2],
                version=offer.version,
                detached="detach" in rule[2],
                human=self.is_human(offer.name),
                accepted=offer.accepted or {"type": "object"},
            )
        self._cached, self._read_at = found, time.monotonic()
