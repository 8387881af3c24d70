"""Reads what each role of a run's votes and collections has answered, and how long it took.

The journaled result of a closed vote has all of it (see `panel_of` in lua/lib/votes.lua). The vote's own keys are read
only for a vote without such a result: one that is open, was dropped, or was closed by release 0.6.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from streammesh.inspection.large_value_sizes import sized_field
from streammesh.serialization import codec
from streammesh.store.lenient_replies import entries_of, fields_of, list_of, whole
from streammesh.store.store import Store
from streammesh.voting.record import role_tasks
from streammesh.wire.keys import Keys
from streammesh.wire.times import epoch_ms, iso

#: How many of a run's newest votes are looked up in Redis.
MAX_LOOKUPS = 20
_OPEN = ("queued", "delayed", "running")
_TASK_FIELDS = ("state", "agent", "attempt", "follows", "finished_at", "error")


@dataclass(frozen=True, slots=True)
class RoleAnswer:
    """One role's part in a vote or collection. `began` and `ended` are Unix times in ms.

    `state` is `succeeded`, `failed` or `dropped` (the vote closed without it). An awaited role has the state of its
    task, or `waiting`. `choice` is the ballot as text, and `value` is the whole reply or answer.
    """

    role: str
    state: str
    choice: str = ""
    value: Any = None
    error: str = ""
    began: float | None = None
    ended: float | None = None
    task: str = ""
    #: The run that answers, if the role is a workflow.
    run: str = ""
    #: These are known until the task's record expires.
    task_exists: bool = False
    agent: str = ""
    attempts: int = 0

    @property
    def is_awaited(self) -> bool:
        return self.state in ("waiting", *_OPEN)

    @property
    def seconds(self) -> float | None:
        return None if self.began is None or self.ended is None else max(0.0, (self.ended - self.began) / 1000)

    @property
    def text(self) -> str:
        """The answer if it is a string, or else its `reason` field."""
        text = self.value.get("reason") if isinstance(self.value, dict) else self.value
        return text if isinstance(text, str) else ""

    @property
    def rest(self) -> Any:
        """The part of `value` that neither `choice` nor `text` shows, or None."""
        if not isinstance(self.value, dict) or not self.value:
            return None if self.text else self.value
        shown = {"choice": self.choice, "reason": self.text}
        return {name: item for name, item in self.value.items() if not shown.get(name)} or None


@dataclass(frozen=True, slots=True)
class Panel:
    """A vote or collection among roles. `summary` gives the winner or the number of answers."""

    question: str
    summary: str
    roles: Sequence[RoleAnswer]


@dataclass(frozen=True, slots=True)
class Asked:
    """The journal's data on a vote among roles. `earlier` has the results of that vote which retries discarded."""

    id: str
    roles: Sequence[str]
    is_open: bool
    result: Mapping[str, Any]
    earlier: Sequence[Mapping[str, Any]]


def shown_result(result: Mapping[str, Any]) -> dict[str, Any]:
    """Return a result without its panel. Replies are decoded, so that the console can hide the secrets in them."""
    shown = {name: value for name, value in result.items() if name != "panel"}
    if "replies" in shown:
        shown["replies"] = [[role, sized_field(text)] for role, text in shown["replies"]]
    return shown


async def read_panels(store: Store, keys: Keys, votes: Sequence[Asked]) -> list[Panel]:
    results = [vote.result for vote in votes]
    lacking = [n for n, result in enumerate(results) if "panel" not in result][-MAX_LOOKUPS:]
    found = await asyncio.gather(*(_stored_result(store, keys, votes[n]) for n in lacking))
    for n, stored in zip(lacking, found, strict=True):
        results[n] = {**stored, **results[n]}
    panels = [_panel(vote, result) for vote, result in zip(votes, results, strict=True)]
    ids = [role.task for panel in panels for role in panel.roles if role.task]
    tasks: dict[str, Sequence[str | None]] = {}
    for start in range(0, len(ids), 1000):
        batch = ids[start : start + 1000]
        replies = await store.commands([("HMGET", keys.task(id), *_TASK_FIELDS) for id in batch])
        tasks |= {id: reply for id, reply in zip(batch, replies, strict=True) if list_of(reply) and reply[0]}
    return [replace(panel, roles=[_with_task(role, tasks.get(role.task)) for role in panel.roles]) for panel in panels]


async def _stored_result(store: Store, keys: Keys, vote: Asked) -> dict[str, Any]:
    """Read a vote's keys into the form of a journaled result. Return {} if the vote has expired."""
    id = vote.result.get("id", vote.id)
    # Not HGETALL, because the hash also has the payload.
    names = ("question", "options", "tasks", "round", "deadline", "lasts", "result")
    head = dict(zip(names, list_of(await store.look("HMGET", keys.vote(id), *names)), strict=False))
    if not head.get("question"):
        return {}
    tasks, count = role_tasks({"tasks": head["tasks"] or ""}), whole(head["options"])
    # HMGET needs at least one field.
    more = [*(f"option.{n + 1}" for n in range(count)), *(f"task {task}" for task in tasks.values()), "state"]
    reply, ballots, audit = await store.commands(
        [("HMGET", keys.vote(id), *more), ("HGETALL", keys.ballots(id)), ("XRANGE", keys.vote_audit(id), "-", "+")]
    )
    texts = [text or "" for text in list_of(reply)]
    notes = zip(tasks.items(), texts[count:], strict=False)
    panel = {
        "question": head["question"],
        "options": texts[:count],
        "asked": iso(whole(head["deadline"]) - whole(head["lasts"])),
        "tasks": [f"{role} {task.removeprefix(id)} {note}" for (role, task), note in notes],
    }
    cast = (entry for _, entry in entries_of(audit) if entry.get("round") == head["round"] and "said" in entry)
    replies = [(entry["agent"], entry["said"]) for entry in cast if entry["said"].startswith("{")]
    closed = codec.decode_object(head["result"] or "", limit=codec.MAX_VALUE_BYTES)
    return {"id": id, "panel": panel, "replies": replies, **_by_kind(fields_of(ballots)), **closed}


def _by_kind(ballots: Mapping[str, str]) -> dict[str, list[tuple[str, Any]]]:
    """Sort stored ballots into the lists of a result."""
    found: dict[str, list[tuple[str, Any]]] = {"answers": [], "invalid": [], "choices": [], "vetoes": []}
    for role, ballot in ballots.items():
        match ballot.partition(" "):
            case "answer", _, text:
                found["answers"].append((role, sized_field(text)))
            case "invalid", _, why:
                found["invalid"].append((role, why))
            case "veto", _, option:
                found["vetoes"].append((role, whole(option)))
            case _:
                found["choices"].append((role, [int(word) for word in ballot.split() if word.isdecimal()]))
    return found


def _panel(vote: Asked, result: Mapping[str, Any]) -> Panel:
    roles = _answers(vote, result)
    # A retry does not ask a role again, so its task and times are those of an earlier vote.
    for earlier in reversed(vote.earlier):
        roles = [
            replace(now, task=then.task, run=then.run, began=then.began, ended=then.ended)
            if now.state == "succeeded" and not now.task
            else now
            for now, then in zip(roles, _answers(vote, earlier), strict=True)
        ]
    summary = f"{sum(role.state == 'succeeded' for role in roles)} of {len(roles)} answered"
    if result.get("winner") is not None:
        summary = f"winner: {result['winner']}"
    elif "winner" in result:
        summary = f"no winner: {result['outcome'].replace('_', ' ')}"
    panel = result.get("panel", {})
    # The question of a collection is its message type, which already names the step.
    return Panel(panel["question"] if panel.get("options") else "", summary if result else "", roles)


def _answers(vote: Asked, result: Mapping[str, Any]) -> list[RoleAnswer]:
    panel = result.get("panel", {})
    options = dict(enumerate(panel.get("options", ()), 1))
    tasks = {role: words for role, *words in map(str.split, panel.get("tasks", ()))}
    values = dict(result.get("answers", ())) | dict(shown_result(result).get("replies", ()))
    errors = dict(result.get("invalid", ()))

    def named(numbers: Sequence[int]) -> str:
        return ", ".join(options.get(n) or f"option {n}" for n in numbers)

    choices = {role: named(numbers) or "abstained" for role, numbers in result.get("choices", ())}
    choices |= {role: f"veto {named([number])}" for role, number in result.get("vetoes", ())}

    def answer(role: str) -> RoleAnswer:
        suffix, ended, run = [*tasks.get(role, ()), "", "", ""][:3]
        value, choice = values.get(role), choices.get(role, "")
        if role in errors:
            state, value = "failed", None
        elif choice or role in values:
            state = "succeeded"
        elif "silent" in result and role not in result["silent"]:
            state, choice = "succeeded", "abstained" if panel else "abstained or vetoed"
        else:
            state, ended = "waiting" if vote.is_open and "at" not in result else "dropped", result.get("at", "")
        if not choice and isinstance(value, dict) and isinstance(value.get("choice"), str):
            choice = value["choice"]
        times = (epoch_ms(panel["asked"]), epoch_ms(ended)) if suffix else (None, None)
        task = suffix and result["id"] + suffix
        return RoleAnswer(role, state, choice, value, errors.get(role, ""), *times, task, run)

    return [*map(answer, vote.roles)]


def _with_task(role: RoleAnswer, task: Sequence[str | None] | None) -> RoleAnswer:
    if task is None:
        return role
    state, agent, attempt, run, ended, error = (text or "" for text in task)
    if role.state == "waiting" and state in _OPEN and not run:
        role = replace(role, state=state, error=error)
    # The task of a workflow role starts once more to fetch its run's result.
    attempts = 0 if run else whole(attempt)
    ended_ms = role.ended or epoch_ms(ended)
    return replace(role, task_exists=True, agent=agent, attempts=attempts, run=role.run or run, ended=ended_ms)
