"""Finds out what a workflow has made of an answer. Only the workflow can run custom validators."""

from __future__ import annotations

import asyncio

from streammesh.errors import RunNotFound
from streammesh.inspection.runs.run_listing import offered_by, stream_of
from streammesh.registry.registry import Registry
from streammesh.runs.inbox import Inbox, Question, parse_question
from streammesh.runs.record import RunRecord
from streammesh.runs.run_store import Journal
from streammesh.store.lenient_replies import number
from streammesh.wire.times import epoch_ms

POLLS, POLL_S = 60, 0.05
_LATER = "If the workflow then rejects the answer, it asks again."
#: The messages for an answer that has not been rejected.
VERDICTS = {
    "answered": "Your answer was recorded, and the run continues.",
    "answer-ended": "Your answer was recorded, but the run has failed or was cancelled.",
    "answer-paused": f"Your answer was recorded, but the run is paused until an operator resumes it. {_LATER}",
    "answer-stuck": f"Your answer was recorded, but the run is stuck until an operator fixes it. {_LATER}",
    "answer-no-agent": f"Your answer was recorded, but no agent is running that could continue the run. {_LATER}",
    "answer-pending": f"Your answer was recorded, but the workflow has not confirmed it yet. {_LATER}",
}


async def verdict(inbox: Inbox, journal: Journal, registry: Registry, answered: Question) -> Question | str:
    """Wait briefly. Return the question that the run asks again if it rejects the answer, or a key of `VERDICTS`."""
    for _ in range(POLLS):
        try:
            head = await journal.head(answered.run, archive=False)
        except RunNotFound:
            return "answered"
        if again := asked_again(head, answered.path, answered.asked_ms):
            return await inbox.question(again)
        if head.state in ("paused", "stuck"):
            return f"answer-{head.state}"
        # A run that backs off is parked, but may not have read the answer.
        backoff = max(number(head.fields.get(name)) for name in ("retry_at", "storage_retry_at"))
        if head.state.final or (head.state == "parked" and backoff < answered.asked_ms):
            return "answer-ended" if head.state in ("failed", "cancelled") else "answered"
        if not any(stream_of(head) in offered_by(agent) for agent in await registry.seen()):
            return "answer-no-agent"
        await asyncio.sleep(POLL_S)
    return "answer-pending"


def asked_again(head: RunRecord, path: str, asked_ms: int) -> str:
    """Return the ID of the open question that replaces the one at `path` after rejected answers, or ''."""
    name, _, nth = path.rpartition(".")
    # A run that was started after the question has reused the ID.
    if (epoch_ms(head.fields.get("started_at")) or 0) <= asked_ms:
        for other, text in head.open.items():
            if other.rpartition(".")[0] == name and text.startswith("ask "):
                rejections = parse_question(head.id, other, text, 0).rejections
                if 0 < int(other.rpartition(".")[2]) - int(nth) <= rejections:
                    return f"{head.id}/{other}"
    return ""
