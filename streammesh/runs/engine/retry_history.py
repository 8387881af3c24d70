"""How an execution continues a retried run. `runs.retry_plan` decides what a retry changes.

A retry keeps every journal record. It turns the failure and the commands issued after it into ``superseded`` records,
whose ``was`` field holds their former kind, and which a replay does not deliver. It then appends:

    {"what":"patched","path":"retry/",…}                    makes agents of earlier releases report a mismatch
    {"what":"retry","by":"ada","steps":["summarize.3"],…}   ``steps`` are the failed steps that run again

The next execution sends the commands that have no outcome again, which a ``resent`` record notes. If it issues a
command that equals a superseded one, that command gets the superseded outcome and does not run.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from streammesh.errors import StepFailed, TaskCancelled, TaskExpired
from streammesh.runs.engine.input_digest import difference
from streammesh.runs.engine.journal_records import COMMANDS
from streammesh.runs.engine.outbox import Effect
from streammesh.serialization import codec


def failed_steps(error: BaseException | None) -> list[str]:
    """Return the paths of the steps whose failures led to ``error``."""
    paths, seen, errors = [], set(), [error]
    while errors:
        if (error := errors.pop()) is None or id(error) in seen:
            continue
        seen.add(id(error))
        if isinstance(error, StepFailed | TaskCancelled | TaskExpired):
            # Its context is an earlier failure, which the workflow handled by running this step.
            paths.append(str(getattr(error, "path" if isinstance(error, StepFailed) else "id", "")))
        else:
            errors += [error.__cause__, error.__context__]
            errors += error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    return paths


def _is_detached(effect: Effect | None) -> bool:
    return effect is not None and effect.verb == "child" and effect.args[5] == "detached"


class RetryHistory:
    """Tracks the superseded and the unanswered commands of a retried run. ``records`` is the whole journal."""

    def __init__(self, records: Sequence[Mapping[str, Any]]) -> None:
        self.count = 0
        #: By path: the latest superseded command, and its outcome unless it has to run again.
        self._commands: dict[str, Mapping[str, Any]] = {}
        self._outcomes: dict[str, Mapping[str, Any]] = {}
        #: The failed steps of the last retry, until they are resent.
        self.rerun: set[str] = set()
        self._answered = {record["of"] for record in records if "of" in record and record["what"] != "superseded"}
        self._resent = False
        self._open: dict[str, Effect] = {}
        for record in records:
            if record["what"] == "retry":
                self.count, self.rerun, self._resent = self.count + 1, set(record["steps"]), False
                for path in self.rerun:
                    self._outcomes.pop(path, None)
            elif record["what"] == "resent":
                self.rerun, self._resent = set(), True
            elif record["what"] == "superseded":
                self._note(record)

    def _note(self, record: Mapping[str, Any]) -> None:
        if record["was"] in COMMANDS:
            self._commands[record["path"]] = record
            self._outcomes.pop(record["path"], None)
        if "of" in record or record["was"] == "step":
            self._outcomes[record.get("of") or record["path"]] = record

    def _repeats(self, path: str, what: str, name: str, fields: Mapping[str, Any]) -> bool:
        former = self._commands.get(path)
        if former is None or former.get("retry_key") != fields.get("retry_key"):
            return False
        return (former["was"], former["name"]) == (what, name) and not difference(former, fields)

    def number(self, path: str, what: str, name: str, fields: Mapping[str, Any]) -> int:
        """Return the retry number in the ID of a new task or child.

        A repeated command keeps its ID, which handlers use as an idempotency key. Different work needs a new ID.
        """
        if path not in self._commands:
            return 0
        return int(self._commands[path].get("retry", 0)) if self._repeats(path, what, name, fields) else self.count

    def outcome(self, path: str, what: str, name: str, fields: Mapping[str, Any], after: int) -> dict[str, Any] | None:
        """Return a record that gives a new command the outcome of the superseded command that it repeats, or None."""
        # A timer's record has no duration, so a short pause in an error handler would pass for any later sleep.
        if what == "timer" or path not in self._outcomes or not self._repeats(path, what, name, fields):
            return None
        record = dict(self._outcomes[path])
        record["what"] = record.pop("was")
        return record | {"after": after} if what == "step" else record

    def effect(
        self, path: str, what: str, name: str, fields: Mapping[str, Any], after: int, effect: Effect | None
    ) -> Effect | None:
        """Return the effect that a new command needs in place of ``effect``."""
        if _is_detached(effect) and self._repeats(path, what, name, fields):
            return None
        record = self.outcome(path, what, name, fields, after)
        return effect if record is None else Effect("reuse", path, (codec.encode_record(record),))

    def given(self, known: Mapping[str, Any], effect: Effect | None) -> None:
        """Note that the workflow has issued the recorded command ``known``."""
        if self._resent or effect is None or known["what"] == "step" or known["path"] in self._answered:
            return
        if known.get("wait") == "sleep":
            # A sleep ends when it would have ended. A timeout starts again.
            effect = replace(effect, args=(known["due"], ""))
        if not _is_detached(effect):
            self._open[known["path"]] = effect

    def may_send(self, path: str) -> bool:
        """Return whether the recorded command at ``path`` may have to be sent again."""
        return not self._resent and path not in self._answered

    def closed(self, path: str) -> None:
        """Note that the workflow has cancelled a command."""
        self._open.pop(path, None)

    def unsent(self) -> list[Effect] | None:
        """Return the commands to send again, or None if the journal shows that they were sent."""
        return None if self._resent else list(self._open.values())
