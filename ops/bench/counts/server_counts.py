"""Counts the round trips, script calls and commands that a Redis server has handled."""

from __future__ import annotations

from collections import Counter
from typing import Any

#: The names of the totals. The other counts are named after a command, in capitals.
TOTALS = ("trips", "scripts", "commands")


class ServerCounts:
    """Reads the statistics of a server through ``client``, and omits the commands that it sends itself."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._own: Counter[str] = Counter()

    def ask(self, *command: str) -> Any:
        """Run a command that is not counted."""
        self._own[command[0]] += 1
        return self._client.execute_command(*command)

    def read(self) -> Counter[str]:
        """Return the counts so far. Only the difference between two readings is meaningful."""
        info = self.ask("INFO", "all")
        counts = Counter({name[8:].upper(): row["calls"] for name, row in info.items() if name.startswith("cmdstat_")})
        counts.subtract(self._own)
        counts.update(
            trips=info["total_reads_processed"] - self._own.total(),
            scripts=sum(calls for name, calls in counts.items() if name.startswith("EVAL")),
            commands=counts.total(),
        )
        return counts

    def since(self, before: Counter[str]) -> Counter[str]:
        """Return the counts since an earlier reading."""
        counts = self.read()
        counts.subtract(before)
        return +counts
