"""How an execution continues a retried run.

`runs.retry.plan` decides what a retry changes, `earlier_calls` describes the records, and `call_matching` finds the
superseded call that a new command repeats. That command gets the earlier outcome, or runs again under the earlier ID.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from streammesh.runs.engine.call_digest import Digest, Match, compare, main_part
from streammesh.runs.engine.call_matching import CallMatcher, Name
from streammesh.runs.engine.earlier_calls import RecordedCall, StartedIds, read_calls
from streammesh.runs.engine.journal_records import Record, inherited_count, kind_of, of_kind, only, sent_again
from streammesh.runs.engine.outbox import Effect
from streammesh.serialization import codec
from streammesh.wire.work_key import IN_DOUBT

#: The fields of a step's record that hold its outcome.
_STEP_OUTCOME = frozenset(
    ("result", "error", "attempts", "detail", "data", "rejected", "cause_type", "cause_data", "shown", "changes", "at")
)


def _is_detached(effect: Effect | None) -> bool:
    return effect is not None and effect.verb == "child" and effect.args[5] == "detached"


def _marked_keyless(effect: Effect, record: Record) -> Effect:
    return replace(effect, args=(*effect.args, "identity", IN_DOUBT)) if "keyless" in record else effect


class RetryHistory:
    """Tracks the superseded and the unanswered commands of the retried run ``id``. ``records`` is its journal."""

    def __init__(self, id: str, records: Sequence[Record]) -> None:
        retries = of_kind("retry", records)
        last_index = max((index for index, record in enumerate(records) if record["what"] == "retry"), default=0)
        last = records[last_index]
        self.calls = calls = read_calls(records)
        self.count = len(retries)
        self._sent_again, self._resent = sent_again("resent", records[last_index:])
        #: The failed steps that were left in place, until they are resent.
        self.rerun = set(last["steps"] if "in_place" in last and not self._resent else ())
        self._children: dict[str, bool] = next(
            (retry["children"] for retry in reversed(retries) if "children" in retry), {}
        )
        self._matcher = CallMatcher(calls, self._children, any("new_input" in retry for retry in retries))
        self._ids = StartedIds(id, records)
        superseded = [call for call in calls if call.record["what"] == "superseded"]
        #: By name and digest: the IDs of the tasks that have no outcome, and that no command has taken over.
        self._unused_ids: dict[tuple[Name, str], list[str]] = {}
        tasks = {self._ids.of(call.index, call.record): call for call in calls if call.name[0] == "call"}
        for task, call in tasks.items():
            if call.record["what"] == "superseded" and call.outcome is None:
                self._unused_ids.setdefault((call.name, call.record.get("args", "")), []).append(task)
        self._used_paths = {call.path for call in superseded}
        #: The notification counts at which the workflow may issue the commands that it has to send again.
        self.reopened = {call.record["after"] for call in superseded if call.is_fixed_in_place and not call.repeated}
        #: The number of leading notifications that the last retry left unchanged.
        self.kept = last.get("kept", -1)
        #: By path: the call that a command repeats.
        by_index, inherited = {call.index: call for call in superseded}, inherited_count(records)
        self._repeated: dict[str, RecordedCall] = {
            call.path: by_index[call.record["repeats"]]
            for call in calls
            if call.record["what"] != "superseded"
            and call.index >= inherited
            and call.record.get("repeats") in by_index
        }
        #: The calls that the retry kept, and those among them whose path the code now uses for other arguments.
        self._recorded = {
            (call.name, main_part(call.record)): call.path
            for call in calls
            if call.record["what"] != "superseded" and call.index < last_index and "args" in call.record
        }
        self._kept_paths = {
            call.path for call in calls if call.record["what"] != "superseded" and call.index < last_index
        }
        self._displaced: dict[tuple[Name, str], str] = {}
        self._signals = Counter(signal["name"] for signal in of_kind("signal", records[:last_index]))
        self._answered = {record["of"] for record in records if "of" in record and record["what"] != "superseded"}
        #: By path: the effects to send once the replay has shown that the workflow does not cancel their command.
        self._open: dict[str, list[Effect]] = {}
        self._held_back: list[Record] = []
        #: After how many notifications the workflow last read the clock or a random value.
        self._drew_at = -1

    # -- values that a retry cannot repeat

    def drew(self, source: str, consumed: int) -> None:
        """Note that the workflow has read the clock or a random value."""
        self._matcher.note_change(consumed, source)
        self._drew_at = consumed

    def read_signal(self, name: str, consumed: int) -> None:
        """Note that the workflow has read a signal. One from before the retry may have gone to another reader."""
        if self._signals[name]:
            self._signals[name] -= 1
            self._matcher.note_change(consumed, f"the signal {name!r}")

    # -- recorded commands

    def replayed(self, known: Record, digest: Callable[[], Digest], consumed: int) -> str:
        """Note that the workflow has issued the command ``known``. Return the path to which it has moved, or ''.

        A fix may insert a call into a loop. The weak comparison of a replay would give it the next call's result.
        """
        path, name = known["path"], (kind_of(known), known["name"])
        if call := self._repeated.get(path):
            self._matcher.repeat(call, path, known, consumed)
        if not self.has_kept(known):
            return ""
        now = main_part(digest())
        if now == main_part(known):
            return ""
        self._displaced[name, main_part(known)] = path
        return self._recorded.get((name, now), "")

    def has_kept(self, known: Record) -> bool:
        """Return whether the call ``known`` was recorded before the last retry."""
        return ((kind_of(known), known["name"]), main_part(known)) in self._recorded

    def predates(self, path: str) -> bool:
        """Return whether the local step at ``path`` has its result from before the last retry."""
        return path in self._kept_paths or (path in self._repeated and self._repeated[path].succeeded)

    def given(self, known: Record, effect: Effect | None) -> None:
        """Note the effect of the recorded command ``known``, in case it has to be sent again."""
        if effect is None or known["what"] == "step" or not self.may_send(known["path"]) or _is_detached(effect):
            return
        if known.get("wait") == "sleep":
            # A sleep ends when it would have ended. A timeout starts again.
            effect = replace(effect, args=(known["due"], ""))
        self._open[known["path"]] = [_marked_keyless(effect, known)]

    def may_send(self, path: str) -> bool:
        """Return whether the recorded command at ``path`` may have to be sent again."""
        return not (self._resent or path in self._answered or path in self._sent_again)

    # -- new commands

    def has_outcome(self, name: Name, fields: Record) -> bool:
        """Return whether a new command with this digest would get its outcome from before the retry."""
        return self._matcher.has_outcome(name, fields)

    def displaced_from(self, name: Name, fields: Record) -> str:
        """Return the path at which the journal has this call, if the code has issued another call there."""
        return self._displaced.get((name, main_part(fields)), "")

    def identify(
        self, path: str, name: Name, fields: Record, consumed: int, once: bool, others: Callable[[], set[str]]
    ) -> None:
        """Find the call that a new command repeats, and add its index and ID to ``fields``. Raises Ambiguous."""
        call = self._matcher.match(path, name, fields, consumed, once, others)
        if call is not None:
            self._repeated[path], fields["repeats"] = call, call.index
            if "roles" in fields:
                fields["resumes"] = call.path, call.attempt
            if (name[0] == "auction" or "roles" in fields) and compare(call.record, fields) is not Match.DIFFERENT:
                fields["first"] = call.record.get("first") or (call.path, call.attempt)
        if name[0] in ("call", "step"):
            # A failed call may have taken effect, and a new idempotency key would repeat that effect.
            doubt = call.record.get("keyless") if call else self._matcher.unfinished_namesake(name, self._drew_at)
            if doubt:
                fields["keyless"] = doubt
        if name[0] not in ("call", "child") or "run" in fields:
            return
        if path in self._used_paths:
            fields["retry"] = self.count
        if id := self._earlier_id(name, fields, call):
            fields["task" if name[0] == "call" else "run"] = id
            fields.setdefault("retry", self.count)

    def _earlier_id(self, name: Name, fields: Record, call: RecordedCall | None) -> str:
        """Return the ID that a task or child keeps, or ''. Idempotency keys depend on it, so it follows the work."""
        if call is not None and (compare(call.record, fields) is not Match.DIFFERENT or self._is_reopened(call)):
            id = self._ids.of(call.index, call.record)
            if name[0] == "child" or call.outcome is not None:
                return id
            if id in (unused := self._unused_ids.get((name, call.record.get("args", "")), [])):
                unused.remove(id)
                return id
        # A fix may have put another call in the place of this one.
        unused = self._unused_ids.get((name, fields["args"]), [])
        return unused.pop(0) if unused else ""

    def _is_reopened(self, call: RecordedCall) -> bool:
        return call.name[0] == "child" and self._ids.of(call.index, call.record) in self._children

    def outcome(self, record: Record) -> Record | None:
        """Return the record that gives a new command the outcome of the call that it repeats, or None."""
        call = self._repeated.get(record["path"])
        if call is None or call.outcome is None:
            return None
        outcome: Record = {**call.outcome, "what": kind_of(call.outcome)}
        outcome.pop("was", None)
        if outcome["what"] != "step":
            return outcome | {"of": record["path"]}
        return {**record, "what": "step", **only(outcome, filter(_STEP_OUTCOME.__contains__, outcome))}

    def repeated(self, path: str) -> Record:
        """Return the record of the call that the command at ``path`` repeats."""
        return self._repeated[path].record

    def defaults(self, path: str) -> Any:
        """Return the generated fields of the result that the command at ``path`` has reused, or None."""
        call = self._repeated.get(path)
        return call.defaults if call is not None and call.succeeded else None

    def effects(self, record: Record, effect: Effect | None) -> list[Effect]:
        """Return the effects to commit with the new command ``record``, in place of ``effect``."""
        path, call = record["path"], self._repeated.get(record["path"])
        if effect is None or (_is_detached(effect) and call and not call.retried and not self._is_reopened(call)):
            return []
        effects = [_marked_keyless(effect, record)]
        if (outcome := self.outcome(record)) is not None:
            effects = [Effect("reuse", path, (codec.encode_record(outcome),))]
        elif call and self._is_reopened(call) and _has_new_input(call.record, record):
            effects = [Effect("new_input", path), effect]
        if self._resent or record["after"] > self.kept or record["what"] == "step":
            return effects
        self._open[path] = effects
        self._held_back.append(record)
        return []

    def closed(self, path: str) -> None:
        """Note that the workflow has cancelled a command."""
        self._open.pop(path, None)

    def unsent(self, *, ended: bool) -> list[Effect] | None:
        """Return the effects to send after the replay, or None if the journal shows that they were sent."""
        if self._resent:
            return None
        sent, self._open, self._resent = self._open, {}, True
        if ended:
            # The workflow has the ID of a detached child, so that child must start.
            sent = {path: effects for path, effects in sent.items() if _is_detached(effects[-1])}
        for record in self._held_back:
            if record["path"] not in sent:
                # A later retry must not look for its task.
                record["unsent"] = True
        return [effect for effects in sent.values() for effect in effects]


def _has_new_input(earlier: Record, now: Record) -> bool:
    return earlier["args"] != now["args"] if "args" in earlier else compare(earlier, now) is Match.DIFFERENT
