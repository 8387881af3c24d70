"""Chooses the capabilities and workflows that `streammesh agent --only` and `--except` serve."""

from __future__ import annotations

import difflib
from collections.abc import Collection
from typing import TYPE_CHECKING

from streammesh.cli.exit_codes import Ended
from streammesh.wire.name_patterns import NamePatterns, matching

if TYPE_CHECKING:
    from streammesh.agent.agent import Agent


def names_of(agent: Agent) -> set[str]:
    """Return the names of an agent's capabilities and workflows."""
    return {*agent.handlers, *agent._role_handlers(), *(workflow.name for workflow in agent.workflows.values())}


class WorkerPool(NamePatterns):
    """The patterns as the options `--only` and `--except`."""

    def _options(self) -> list[tuple[str, str]]:
        return [*(("--only", pattern) for pattern in self.only), *(("--except", pattern) for pattern in self.excepted)]

    def check(self, names: Collection[str]) -> None:
        """Raise Ended if a pattern matches none of ``names``, or if the pool would serve none of them."""
        for option, pattern in self._options():
            if not matching(names, pattern):
                below = [f"{pattern}.*"] if matching(names, f"{pattern}.*") else []
                close = below or difflib.get_close_matches(pattern, names, n=1)
                listed = ", ".join(sorted(names)[:10]) + (f" and {len(names) - 10} more" if len(names) > 10 else "")
                hint = f"did you mean {close[0]!r}?" if close else f"the app has {listed or 'none'}"
                raise Ended(f"{option} {pattern!r} matches no capability or workflow; {hint}", 2)
        if self and not self.select(names):
            raise Ended("--except leaves no capability or workflow to serve; use a narrower pattern", 2)

    def arguments(self, names: Collection[str]) -> list[str]:
        """Return the options for a process whose app has ``names``. The other patterns are for other apps."""
        return [f"{option}={pattern}" for option, pattern in self._options() if matching(names, pattern)]
