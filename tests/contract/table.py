"""The cells in which a kind of work does not simply keep a promise, and the reference page with all cells."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from inspect import getdoc

from streammesh.errors import ConfigError, InvalidPayload, NoCapableAgent
from tests.contract import inheritance
from tests.contract.kinds import KINDS
from tests.contract.lives import LIVES, Life, NotReplayed
from tests.contract.promises import PROMISES


@dataclass(frozen=True)
class Gap:
    """``verdict`` is shown in the table. The cell's test expects ``error``. Without one, the cell has no test."""

    verdict: str
    why: str
    error: type[Exception] | None = None
    match: str | None = None


def refused(why: str, error: type[Exception], match: str) -> Gap:
    return Gap("error", why, error, match)


def broken(why: str, match: str | None = None) -> Gap:
    return Gap("no", why, AssertionError, match)


def not_applicable(why: str) -> Gap:
    return Gap("n/a", why)


def cells(rows: list[str], kinds: list[str], gap: Gap) -> dict[tuple[str, str], Gap]:
    return {(row, kind): gap for row in rows for kind in kinds}


ROWS = [*PROMISES, *LIVES.values()]
PER_CALL = ["timeout per call", "retries per call"]
ROLES, NO_TASK = ["role", "role's run"], ["child", "step", "update"]

#: By promise or life, and kind.
GAPS: dict[tuple[str, str], Gap] = {
    **cells(
        ["deadline", "limit per key", *PER_CALL],
        ["topic"],
        refused(
            "`publish` does not take this option, so all messages share one key and the subscriber's policy. Let the "
            "subscriber enqueue a task with the option.",
            TypeError,
            "unexpected keyword argument '(deadline|key|attempt_timeout|retry_limit)'",
        ),
    ),
    ("deadline", "failure"): not_applicable("A failure task has no deadline, because it must also report an expiry."),
    **cells(
        ["headers", "erase", "limit per key", *PER_CALL],
        ["auction"],
        refused(
            "`mesh.auction` does not take the option. Next to a payload mapping it raises `InvalidPayload`, and "
            "otherwise it is a payload field. `run.auction` uses the key and headers of its run, and a handler's "
            "auction inherits the handler's headers.",
            InvalidPayload,
            "the keyword field",
        ),
    ),
    **cells(
        PER_CALL,
        ["failure", "run's auction", *ROLES, *NO_TASK],
        not_applicable("No call creates a task directly, so the handler or the workflow code sets the policy."),
    ),
    **cells(
        ["dead letter", "replay"],
        ["role's run", *NO_TASK],
        not_applicable("Workflow code leaves no dead letter. [Retry the failed run](../workflows/retrying.md)."),
    ),
    ("limit per key", "routed"): refused(
        "A task cannot be routed if its capability has limits. Give each group of agents a separate capability.",
        ConfigError,
        "limits",
    ),
    **cells(
        ["retention"],
        ROLES,
        refused(
            "`@agent.on` takes no `retention=`. The asking run's journal keeps the answer.", TypeError, "retention"
        ),
    ),
    **cells(["trace", "hops"], ["schedule"], not_applicable("An occurrence has no caller, so it starts a new flow.")),
    ("rejection", "role"): broken(
        "The task ends without a retry or a dead letter, but `answers.refused` has only the reason of a `Reject`.",
        "'sold out' == 'OutOfStock'",
    ),
    **cells(
        ["root cause"],
        ROLES,
        not_applicable("A failed role raises nothing by itself. The vote or collection lists the text of its error."),
    ),
    **cells(["chunks", "progress"], ["role"], not_applicable("Only a role that is a workflow has a stream or status.")),
    ("repeated call", "debounced"): not_applicable("A debounced call has no ID, so each call counts."),
    **cells(
        ["hops"],
        ["batch", "outbox"],
        broken("A batch handler and an outbox row start a new flow.", r"assert \[(None, None|0, 0)\] =="),
    ),
    ("durability", "outbox"): not_applicable("The SQL transaction makes the row durable."),
    **cells(
        ["run_until_idle", "burst"],
        ["routed"],
        refused(
            "Routing needs a running agent, so `enqueue` raises `NoCapableAgent` or `UnknownAgent`. "
            "Enqueue inside `working` instead.",
            NoCapableAgent,
            "no live agent",
        ),
    ),
    ("replay", "run's task"): refused(
        "If its run has moved on or ended, `dead replay` reports that and keeps the dead letter. Retry the run.",
        NotReplayed,
        "^unwanted",
    ),
    **cells(["fork"], [kind.name for kind in KINDS if not kind.has_run], not_applicable("Only a run can be forked.")),
}


def page() -> Iterator[str]:
    """Yield the generated part of docs/reference/contract.md."""
    notes: dict[str, int] = {}

    def exceptions(row: str) -> str:
        groups: dict[Gap, list[str]] = {}
        for kind in KINDS:
            if gap := GAPS.get((row, kind.name)):
                groups.setdefault(gap, []).append(kind.name)
        without_run = [kind.name for kind in KINDS if not kind.has_run]
        return "<br>".join(
            f"**{gap.verdict}** ({notes.setdefault(gap.why, len(notes) + 1)}): "
            + ("work without a run" if kinds == without_run else ", ".join(kinds))
            for gap, kinds in groups.items()
        )

    yield "## Kinds of work\n\n| Kind | Meaning |\n|---|---|"
    yield from (f"| {kind.name} | {kind.about[0].upper()}{kind.about[1:]} |" for kind in KINDS)
    yield "\n## Guarantees\n\n| Guarantee | Meaning | Exceptions |\n|---|---|---|"
    yield from (f"| {row.name} | {getdoc(row.check)} | {exceptions(row.name)} |" for row in PROMISES)
    yield f"\n## When work runs again\n\n{getdoc(Life.check)}\n\n| Cause | Meaning | Exceptions |\n|---|---|---|"
    yield from (f"| {row.name} | {getdoc(row.begin)} | {exceptions(row.name)} |" for row in LIVES.values())
    yield "\n## Exceptions\n"
    yield from (f"{number}. {why}" for why, number in notes.items())
    yield from inheritance.page()
