"""Decides which earlier call a command of a retried run repeats.

Calls match by kind, name and arguments, in their original order, and each is used once. A command that matches nothing
is new work, unless it may be a successful call whose arguments only look different. Then the retry must not continue.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from operator import attrgetter

from streammesh.runs.engine.call_digest import Match, compare, main_part, parts_of
from streammesh.runs.engine.earlier_calls import RecordedCall, is_task, parents_of, scope_of
from streammesh.runs.engine.journal_records import AGENT_LOOKUP, Kind, Record

Name = tuple[Kind, str]


class Ambiguous(Exception):
    """A command may or may not repeat the successful call ``earlier``."""

    def __init__(self, earlier: RecordedCall, reason: str) -> None:
        super().__init__(reason)
        self.earlier = earlier


class CallMatcher:
    """Matches new commands with the superseded ``calls``.

    ``children`` has the IDs of the reopened children, and whether each has results. With ``new_input``, the run's input
    has changed since the calls were made.
    """

    def __init__(self, calls: Sequence[RecordedCall], children: Mapping[str, bool], new_input: bool) -> None:
        self._children = children
        available = [
            call for call in calls if call.is_available and call.name[0] != "timer" and call.name[1] != AGENT_LOOKUP
        ]
        # An earlier attempt has left only the calls that the later ones did not reach.
        available.sort(key=attrgetter("attempt"), reverse=True)
        self._in_place = {call.path: call for call in available if call.is_fixed_in_place}
        #: The available calls: by name, by name and the main part of their digest, and by task or section.
        self._by_name: dict[Name, list[RecordedCall]] = defaultdict(list)
        self._by_digest: dict[tuple[Name, str], deque[RecordedCall]] = defaultdict(deque)
        self._by_scope: dict[str, deque[RecordedCall]] = defaultdict(deque)
        #: By task: the calls that have the name of a failed one. In a loop, each starts a later item.
        self._later_items: dict[str, deque[RecordedCall]] = defaultdict(deque)
        failed = {(scope_of(call.path), call.name) for call in calls if call.retried}
        for call in available:
            self._by_name[call.name].append(call)
            self._by_digest[call.name, main_part(call.record)].append(call)
            if (call.retried or self._is_at_stake(call)) and not call.in_handler:
                self._by_scope[scope_of(call.path)].append(call)
                if (scope_of(call.path), call.name) in failed:
                    self._later_items[scope_of(call.path)].append(call)
        #: For calls with equal arguments: whether their results differed. Absent if there was only one.
        self._varies = _varying_results(calls)
        #: After how many notifications the workflow last read a value that the retry may have changed, and which.
        self._changed_at, self._change = (0, "the run has a new input") if new_input else (-1, "")
        #: The names of the failed calls whose arguments have changed.
        self._changed_names: set[Name] = set()
        #: The tasks that have repeated a failed call, and now do the work that its failure skipped.
        self._catching_up: set[str] = set()
        #: The same tasks, even if they have read the clock or a random value since.
        self._behind: set[str] = set()
        #: Whether a task has repeated another task's call, as the workers of a queue do.
        self._work_moves = False
        #: By name: the calls that the workflow has made. Each is its task and the digests of its arguments.
        self._made: dict[Name, list[tuple[str, set[str]]]] = defaultdict(list)
        for call in calls:
            if call.record["what"] != "superseded" and call.name in self._by_name:
                self._made[call.name].append((scope_of(call.path), parts_of(call.record)))

    def note_change(self, consumed: int, source: str) -> None:
        """Note that the workflow has read a value that may differ from the one that it read before the retry."""
        self._changed_at, self._change = consumed, f"the workflow has used {source} since the failure"
        self._catching_up.clear()

    def match(
        self, path: str, name: Name, fields: Record, consumed: int, once: bool, others: Callable[[], set[str]]
    ) -> RecordedCall | None:
        """Return the call that a new command repeats or replaces, or None. Raises Ambiguous.

        ``others`` returns the paths of the other unfinished tasks.
        """
        call = self._at_same_place(path, name, fields, consumed) or self._with_same_arguments(
            path, name, fields, others
        )
        if call is None and "run" in fields:
            call = self._with_same_id(name, fields["run"])
        if call is None:
            self._check_wording(path, name, fields)
            self._check_new(path, name, once, others)
            self._check_same_item(path, name, fields)
        else:
            self.repeat(call, path, fields, consumed)
        if name in self._by_name:
            self._made[name].append((scope_of(path), parts_of(fields)))
        return call

    def repeat(self, call: RecordedCall, path: str, fields: Record, consumed: int) -> None:
        """Note that the command at ``path`` repeats ``call``, now or in an earlier execution."""
        call.repeated = True
        scope = scope_of(path)
        if call.retried:
            self._behind.add(scope)
        if compare(call.record, fields) is Match.DIFFERENT:
            self._changed_names.add(call.name)
        elif call.retried:
            self._catching_up.add(scope)
        elif call.succeeded:
            if (call.name, _arguments(call)) not in self._varies and not call.in_handler:
                self._behind.discard(scope)
                self._work_moves |= scope != scope_of(call.path)
            self._catching_up.discard(scope)
            if not call.is_fixed_in_place and self._may_belong_elsewhere(call):
                self.note_change(
                    consumed, f"a result of {call.name[1]!r} that may belong to another call with the same arguments"
                )

    def has_outcome(self, name: Name, fields: Record) -> bool:
        """Return whether the next command with this digest would get a recorded outcome."""
        calls = _pruned(self._by_digest.get((name, main_part(fields))))
        return bool(calls) and all(call.repeated or call.outcome is not None for call in calls)

    def unfinished_namesake(self, name: Name, drew_at: int) -> str:
        """Return the path of a failed call that an unmatched command may repeat with another time or random value."""
        calls = self._by_name.get(name, ())
        shifted = [
            call
            for call in calls
            if drew_at > call.kept
            and not (call.repeated or call.succeeded or call.is_fixed_in_place or call.in_handler)
        ]
        # The later tries of a retry loop stay unmatched once its first try has succeeded.
        repeated = {_arguments(call) for call in calls if call.repeated} if shifted else set()
        return next((call.path for call in shifted if _arguments(call) not in repeated), "")

    def _at_same_place(self, path: str, name: Name, fields: Record, consumed: int) -> RecordedCall | None:
        call = self._in_place.get(path)
        if call is None or call.repeated or call.name != name or call.record["after"] != consumed:
            return None
        if compare(call.record, fields) is not Match.DIFFERENT:
            return call
        if self._is_at_stake(call) and call.record.get("run") not in self._children:
            raise Ambiguous(call, "The arguments have changed, so the recorded result may no longer apply")
        if "run" in fields and fields["run"] != call.record["run"]:
            self._changed_names.add(name)
            return None
        return call

    def _with_same_arguments(
        self, path: str, name: Name, fields: Record, others: Callable[[], set[str]]
    ) -> RecordedCall | None:
        equal: RecordedCall | None = None
        similar: list[RecordedCall] = []
        # The records of earlier releases have no digest.
        for digest in (main_part(fields), ""):
            for call in _pruned(self._by_digest.get((name, digest))):
                match = Match.DIFFERENT if call.repeated else compare(call.record, fields)
                if match is Match.EQUAL and scope_of(call.path) == scope_of(path):
                    return call
                if match is Match.EQUAL:
                    if equal is None and not self._is_a_siblings_own(call, scope_of(path), others):
                        equal = call
                elif match is Match.UNKNOWN:
                    similar.append(call)
        if equal is not None:
            return equal
        for call in similar:
            if self._is_at_stake(call):
                raise Ambiguous(
                    call,
                    "The retry cannot tell whether these are the same call: either an argument cannot be compared, "
                    "or only a default value or a module name differs",
                )
        # Only the ID depends on this choice. An error handler may run again, and so may a failed call.
        return next((call for call in similar if call.outcome is None and not call.in_handler), None)

    def _is_a_siblings_own(self, call: RecordedCall, scope: str, others: Callable[[], set[str]]) -> bool:
        """Return whether the task ``scope`` makes up for a skipped step that equals ``call``, such as a counter.

        The task that made ``call`` still needs its result. A worker that takes another worker's item does not.
        """
        if scope not in self._behind or call.outcome is None or call.outcome.get("result") is None:
            return False
        every_item = (call.name, _arguments(call)) in self._varies
        skipped = every_item or all(task != scope for task, _ in self._made[call.name])
        return skipped and scope_of(call.path) in others()

    def _with_same_id(self, name: Name, id: str) -> RecordedCall | None:
        """Return the reopened child that the workflow has given this ID."""
        calls = self._by_name.get(name, ()) if id in self._children else ()
        return next((call for call in calls if not call.repeated and call.record["run"] == id), None)

    def _check_wording(self, path: str, name: Name, fields: Record) -> None:
        """Raise Ambiguous if a successful call may differ from a new command only by the wording of an error."""
        place = scope_of(path), fields.get("handling")
        for call in self._by_name.get(name, ()) if "wording" in fields else ():
            is_reworded = call.succeeded and not call.repeated and call.record.get("wording") != fields["wording"]
            if is_reworded and (scope_of(call.path), call.record.get("handling")) == place:
                raise Ambiguous(
                    call, "The arguments differ, but possibly only because an upgrade has reworded an error in them"
                )

    def _check_new(self, path: str, name: Name, once: bool, others: Callable[[], set[str]]) -> None:
        """Raise Ambiguous if a command that matches nothing may be a successful call with changed arguments."""
        scope = scope_of(path)
        following = self._following(scope) if once else None
        if following and following.once and following.succeeded and following.name == name:
            raise Ambiguous(
                following,
                "This at-most-once step must not run again, but its recorded result cannot be reused, because its "
                "arguments have changed",
            )
        fixed = name in self._changed_names
        if scope in self._catching_up or not (fixed or self._change):
            return
        namesakes = [
            call
            for call in self._by_name.get(name, ())
            if not call.repeated and self._is_at_stake(call) and (fixed or self._changed_at > call.kept)
        ]
        # Another task that is still running issues its own calls.
        running = others() - {scope} if namesakes and not self._work_moves else set()
        for call in namesakes:
            if scope_of(call.path) not in running:
                reason = "a fix to the failed call has changed this call too" if fixed else self._change
                raise Ambiguous(call, f"The arguments differ, but possibly only because {reason}")

    def _check_same_item(self, path: str, name: Name, fields: Record) -> None:
        """Raise Ambiguous if a command shares an argument with the task's next successful call, and with no other.

        That argument is the item. Another argument has changed, such as an order that collects the results.
        """
        parts, scope, made = parts_of(fields), scope_of(path), self._made.get(name)
        if not parts or not made:
            return
        # A later item's first success shows how far the task has come. Its failed calls may have changed too.
        later_items = [
            later
            for task, calls in self._later_items.items()
            if task in (scope, *parents_of(scope)) or scope in parents_of(task)
            for later in islice(filter(_is_unused_success, _pruned(calls)), 1)
        ]
        waiting = (
            call
            for call in self._by_name[name]
            if not call.repeated and scope_of(call.path) == scope and self._is_at_stake(call)
        )
        # The tasks of a section share its order.
        for call in islice(waiting, 1 if is_task(scope) else None):
            earlier = parts_of(call.record)
            # The command belongs to the previous item if it shares an argument with that item's call instead.
            if any(later.precedes(call) for later in later_items) or (parts & made[-1][1]) - earlier:
                continue
            if any(all(part not in others for _, others in made) for part in parts & earlier):
                raise Ambiguous(
                    call,
                    "Both calls seem to process the same item: they share an identifying argument, and differ in "
                    "another argument",
                )

    def _following(self, scope: str) -> RecordedCall | None:
        """Return the task's next call from before the retry, unless the tasks above it have not come that far."""
        first, *above = (next(iter(_pruned(self._by_scope.get(task))), None) for task in (scope, *parents_of(scope)))
        if first and any(call and call.precedes(first) for call in above):
            return None
        return first

    def _is_at_stake(self, call: RecordedCall) -> bool:
        """Return whether running the call again under a new ID would repeat an effect that must happen once."""
        if call.in_handler and not call.once:
            return False
        if call.name[0] == "child" and (call.outcome is None or "detached" in call.record):
            return self._children.get(call.record["run"], not call.retried)
        return call.succeeded

    def _may_belong_elsewhere(self, call: RecordedCall) -> bool:
        """Return whether the result may be that of another item, which made a call with the same arguments."""
        assert call.outcome is not None
        varies = self._varies.get((call.name, _arguments(call)))
        if varies is not None and call.name[0] != "ask":
            return varies
        skipped = next(iter(_pruned(self._later_items.get(scope_of(call.path)))), call)
        return bool(varies) or (skipped.precedes(call) and call.outcome["result"] is not None)


def _pruned(calls: deque[RecordedCall] | None) -> Sequence[RecordedCall]:
    """Remove the repeated calls from the front."""
    while calls and calls[0].repeated:
        calls.popleft()
    return calls or ()


def _is_unused_success(call: RecordedCall) -> bool:
    return call.succeeded and not call.repeated


def _arguments(call: RecordedCall) -> str:
    return main_part(call.record) or repr(call.record.get("payload"))


def _varying_results(calls: Sequence[RecordedCall]) -> dict[tuple[Name, str], bool]:
    first: dict[tuple[Name, str], object] = {}
    varies: dict[tuple[Name, str], bool] = {}
    for call in calls:
        # The command that repeated a call has the same result.
        if call.outcome is not None and call.succeeded and not call.repeated:
            key, result = (call.name, _arguments(call)), call.outcome["result"]
            if key in first:
                varies[key] = varies.get(key, False) or result != first[key]
            first.setdefault(key, result)
    return varies
