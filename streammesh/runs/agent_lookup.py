"""Lets a run wait for the processes that a vote, a collection or an auction asks.

The first lookup is the step that every release records. If it finds too few agents, the run sleeps and looks again.
These later lookups have paths below that of the first, so they never shift the paths of other steps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from streammesh.errors import NoVoters, StepFailed, UnknownAgent
from streammesh.runs.engine.call_digest import library_digest
from streammesh.runs.engine.commands import Commands
from streammesh.runs.engine.failure_causes import blame
from streammesh.runs.engine.journal_records import AGENT_LOOKUP
from streammesh.runs.engine.outbox import LibraryStep

#: A pause is an eighth of the time already waited, within these bounds. Each pause adds three journal records.
MIN_PAUSE_S, MAX_PAUSE_S = 0.5, 300.0


def found_no_agent(error: StepFailed) -> bool:
    return error.error_type in (NoVoters.__name__, UnknownAgent.__name__)


def may_wait(commands: Commands, path: str) -> bool:
    """Return False if an earlier release has already raised the error of the lookup at ``path``."""
    return commands.mark(f"{AGENT_LOOKUP} {path}", passed=commands.cursor.passed)


@dataclass(slots=True)
class AgentLookup:
    """The lookups of one request. ``find`` reads the registry, and ``first`` is the path of the first lookup."""

    commands: Commands
    first: str
    find: Callable[[], Awaitable[Any]]
    #: Replaces ``find`` during a wait, so that the first agent to return does not decide alone.
    find_all: Callable[[], Awaitable[Any]] | None = None
    count: int = 0

    @property
    def last(self) -> str:
        return f"{self.first}/{self.count}" if self.count else self.first

    async def agents(self, outcome: Awaitable[Any], needed: int, patience: float) -> Any:
        """Return the first lookup's ``outcome``, or wait up to ``patience`` seconds for ``needed`` agents.

        The result may still have too few agents. Raises StepFailed if there are none.
        """
        try:
            found = await outcome
        except StepFailed as error:
            if not (patience and found_no_agent(error) and may_wait(self.commands, self.first)):
                raise
        else:
            if len(found) >= needed or not (patience and may_wait(self.commands, self.first)):
                return found
        return await self.again(needed, patience, MIN_PAUSE_S)

    async def again(self, needed: int, patience: float, pause: float = 0.0) -> Any:
        """Look up the agents until there are enough, as in `agents`."""
        waited = 0.0
        while True:
            if pause:
                await asyncio.sleep(min(pause, patience - waited))
                waited += pause
            read = self.find_all if self.find_all and 0 < waited < patience else self.find
            found = await self._look(read, final=waited >= patience)
            if waited >= patience or len(found) >= needed:
                return found
            pause = min(MAX_PAUSE_S, max(MIN_PAUSE_S, waited / 8))

    def is_repeated(self) -> bool:
        """Return whether the journal has another lookup after the last one."""
        return f"{self.first}/{self.count + 1}" in self.commands.cursor.known

    def is_outdated(self) -> bool:
        """Return whether the last lookup ran before the run was forked or retried."""
        fork, retry = self.commands.cursor.fork, self.commands.cursor.retry
        return bool((fork and fork.inherits(self.last)) or (retry and retry.predates(self.last)))

    def blame(self, error: BaseException) -> None:
        """Make a retry after ``error`` look and wait again."""
        blame(error, dict.fromkeys((self.first, self.last)))

    async def _look(self, read: Callable[[], Awaitable[Any]], *, final: bool) -> Any:
        async def find() -> Any:
            try:
                return await read()
            except (NoVoters, UnknownAgent):
                if final:
                    raise
                return []

        self.count += 1
        digest = partial(library_digest, None, self.last)
        self.commands.library_step(self.last, AGENT_LOOKUP, find, {}, digest, LibraryStep(None, False))
        try:
            return await self.commands.outcome(self.last)
        except StepFailed as error:
            self.blame(error)
            raise
