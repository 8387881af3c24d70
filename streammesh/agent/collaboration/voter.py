"""An agent's side of votes and scatter-gather requests.

A request stays in the inbox until its ballot is cast. If the agent dies first, inbox cleanup notifies the vote.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from streammesh.agent.claiming.timing import MaintenanceWakeup
from streammesh.agent.messages.ignored_options import IgnoredOptions
from streammesh.agent.messages.message_handlers import MessageHandlers
from streammesh.agent.messages.message_threads import MessageThreads
from streammesh.client.mesh import Mesh
from streammesh.errors import VoteNotFound
from streammesh.messaging.message import Message
from streammesh.runtime.guarded_call import Raised, in_own_task
from streammesh.serialization import codec
from streammesh.voting.ballot import ballot_json, ballot_of, ballot_words
from streammesh.wire.error_text import error_text, exc_info
from streammesh.wire.lineage import Lineage, lineage
from streammesh.wire.reserved_entry_fields import header_field

_log = logging.getLogger("streammesh.agent")


@dataclass(eq=False, repr=False)
class Voter:
    """Votes for agent ``me``. ``voters`` maps topics to functions, and the handlers in ``own`` answer collections."""

    mesh: Mesh
    me: str
    voters: Mapping[str, Callable[..., Any]]
    own: MessageHandlers
    threads: MessageThreads
    wakeup: MaintenanceWakeup
    ignored: IgnoredOptions

    def listeners(self) -> dict[str, Callable[..., Any]]:
        """Return the handlers for vote and collection messages."""
        return {"vote.open": self.vote, "collect.ask": self.collect}

    async def vote(self, message: Message) -> None:
        """Call the topic's voter function and cast its ballot."""
        topic = message.headers.get("topic", "")
        voter = self.voters.get(topic)
        if voter is None:
            known = ", ".join(sorted(self.voters)) or "none"
            await self._cast(message, f"invalid no voter for topic {topic} (known topics: {known})", b"null")
            return
        self.ignored.warn("votes", topic)
        lineage.set(_voter_lineage())
        paper = message.payload
        eligible = map(int, message.headers.get("eligible", "").split())
        ballot = ballot_of(paper, eligible, int(message.headers.get("round", "1")), self.me, message.correlation)
        try:
            choice = await in_own_task(self.threads.call(voter, ballot))
        except Raised as raised:
            encoded, choice_json = f"invalid {self._failed(raised, 'could not vote in', ballot.vote)}", b"null"
        else:
            try:
                encoded, choice_json = ballot_words(choice, paper["options"]), ballot_json(choice)
            except BaseException as error:
                # Comparing or encoding the choice can run user code, which may raise anything.
                encoded, choice_json = (
                    f"invalid {self._failed(Raised(error), 'could not vote in', ballot.vote)}",
                    b"null",
                )
        await self._cast(message, encoded, choice_json)

    async def collect(self, message: Message) -> None:
        """Answer a collection by calling the handler for its message type."""
        line = _voter_lineage()
        fields = {
            **{header_field(name): value for name, value in line.headers.items()},
            "type": message.headers.get("topic", ""),
            "payload": codec.encode(message.payload).decode(),
            "id": message.id,
            "source": message.source,
            "correlation": message.correlation,
            "vote": message.headers.get("vote", ""),
        }
        try:
            status, _, text = (await self.own.hear(fields, line=line)).partition(" ")
        except Exception as error:
            status, text = "failed", self._failed(error, "could not answer collection", fields["vote"])
        await self._cast(message, f"answer {text}" if status == "replied" else f"invalid {text}", b"null")

    async def _cast(self, message: Message, encoded: str, choice_json: bytes) -> None:
        vote, round = message.headers.get("vote", ""), message.headers.get("round", "")
        try:
            receipt = await self.mesh.votes.cast(vote, self.me, encoded, choice_json, round=round, refused=False)
        except VoteNotFound:
            _log.warning("agent=%s vote %s no longer exists; discarding the ballot", self.me, vote)
            return
        if receipt.state == "open":
            self.wakeup.within(receipt.left)

    def _failed(self, error: BaseException, action: str, id: str) -> str:
        """Log the error and return its text."""
        cause = error.error if isinstance(error, Raised) else error
        text = error_text(cause)
        _log.error("agent=%s %s %s: %s", self.me, action, id, text, exc_info=exc_info(cause))
        return text


def _voter_lineage() -> Lineage:
    """Return a voter's lineage. The vote's headers have a prefix, because the message's own describe the vote."""
    line = lineage.get()
    assert line is not None
    headers = {name[8:]: value for name, value in line.headers.items() if name.startswith("~header.")}
    return line._replace(headers=headers)
