"""A wait accepts only the replies that are newer than its start.

Replies stay unread while a client waits for nothing, and an ID can end again after a replay or a reuse. The script that
subscribes a wait therefore returns the position of the client's reply stream.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from streammesh.store.stream_tail import place


@dataclass(frozen=True, slots=True)
class Answer:
    """A reply. ``value`` is the result or error, or None if it was too large to push.

    ``entry`` is its ID in the reply stream, or '' if the reply was read from a record.
    """

    id: str
    state: str
    value: str | None
    entry: str = ""


class NewReply(asyncio.Future[Answer]):
    """A future that holds replies back until it knows the position at which its wait began."""

    def __init__(self) -> None:
        super().__init__()
        self.position = ""
        self._held: list[Answer] = []

    def begin(self, position: str) -> None:
        """Accept the replies after ``position``. If several scripts report a position, the earliest counts."""
        self.position = min(position, self.position or position, key=place)
        held, self._held = self._held, []
        for answer in held:
            self.offer(answer)

    def offer(self, answer: Answer) -> None:
        """Complete the future with ``answer``, unless that may be about an earlier end."""
        if answer.entry and (not self.position or place(answer.entry) <= place(self.position)):
            self._held.append(answer)
        elif not self.done():
            self.set_result(answer)
