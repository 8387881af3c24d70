"""The messages that tell a user what an action did."""

from __future__ import annotations

from streammesh.inspection.runs.answer_verdict import VERDICTS
from streammesh.wire.gateway_calls import FINAL_CALL

#: The message for each action outcome. URLs carry only the key, so a crafted link cannot inject a message.
DONE = {
    **VERDICTS,
    "asked": "Cancellation requested. The work stops as soon as an agent can stop it.",
    "cancelled": "Cancelled.",
    "changed": "Saved. The change applies to all agents immediately.",
    "closed": "Nothing was changed: it has already ended.",
    "declined": "The question was declined.",
    "draining": "The agent is draining. Tasks that outlast its grace period are interrupted and queued again.",
    "duplicate": "Nothing was changed: this was already done.",
    "exhausted": "The schedule has ended, because it has no more occurrences.",
    "fewer": "Some items of the preview no longer matched, and are not part of this action.",
    "gateway": f"Nothing was changed: this task {FINAL_CALL}.",
    "merged": "No new task was started: the call was merged into this unique or debounced task.",
    "message": "Nothing was changed: only its sender can resend a message.",
    "missing": "Nothing was changed: it no longer exists.",
    "open": "Nothing was changed: it has not ended.",
    "partly": "Some items could not be processed. They are still listed, or were removed in the meantime.",
    "paused": "Paused.",
    "pausing": "Pause requested. A running run pauses when its local steps have finished. Resume undoes the request.",
    "pending": "Cancellation requested. A stuck or paused run stays open until you resume or terminate it.",
    "removed": "Deleted.",
    "replayed": "Queued again, with the retry count reset.",
    "reopened": "Retrying. Successful steps keep their results.",
    "resumed": "Resumed.",
    "reused": "Nothing was changed: another task now has this ID. Try again when that task's record has expired.",
    "signalled": "Signal sent.",
    "skipped": "Skipped. The next task with that key can start.",
    "some": "Only some of the runs were changed. The others had ended or were already in that state.",
    "started": "Started.",
    "started-paused": "Enqueued, but the capability is paused. The task waits until you resume the capability.",
    "started-unserved": "Enqueued, but no live agent has the capability or workflow. The work waits for an agent.",
    "stopped": "Stopped. The remaining items were not processed.",
    "terminated": "Terminated.",
    "unchanged": "Nothing was changed: it was already in that state.",
    "undeclared": "The schedule is stopped until an agent declares it again.",
    "unique": "Nothing was changed: another task holds this task's unique key. Try again when the key is free.",
    "unmatched": "Nothing was changed: the items of the preview no longer match.",
    "unserved": "Resumed, but no live agent has the workflow. The run waits until such an agent starts.",
    "unwanted": "Nothing was changed: this task is a step of a run that no longer waits for it. "
    "If the run has failed, retry the run.",
}
