"""The cells in which a kind of work does not simply keep a promise, and the reference page with all cells."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from inspect import getdoc

from streammesh.errors import ConfigError, InvalidPayload, InvalidSchedule, NoCapableAgent
from tests.contract import inheritance
from tests.contract.kinds import KINDS
from tests.contract.promises import PROMISES, NotReplayed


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


def per_call(*kinds: str) -> list[tuple[str, str]]:
    return [(promise, kind) for promise in ("timeout per call", "retries per call") for kind in kinds]


#: By promise and kind.
GAPS: dict[tuple[str, str], Gap] = {
    **dict.fromkeys(
        [("headers", "auction"), ("erase", "auction"), ("limit per key", "auction")],
        refused(
            "`mesh.auction` takes no `headers=` or `key=`. Next to a payload mapping they raise `InvalidPayload`, and "
            "otherwise they are payload fields. `run.auction` uses those of its run, and a handler's auction inherits "
            "the handler's headers.",
            InvalidPayload,
            "the keyword field",
        ),
    ),
    **dict.fromkeys(
        [("deadline", "topic"), ("limit per key", "topic")],
        refused(
            "`publish` takes no `deadline=` or `key=`, so all messages share one key. Let the subscriber enqueue a "
            "task with those options.",
            TypeError,
            "unexpected keyword argument '(deadline|key)'",
        ),
    ),
    **dict.fromkeys(
        per_call("auction"),
        refused("An auction takes neither option. Its task has the handler's policy.", InvalidPayload, "keyword field"),
    ),
    **dict.fromkeys(
        per_call("topic"),
        refused("`publish` takes neither option. Each subscriber has its own policy.", TypeError, "unexpected keyword"),
    ),
    **dict.fromkeys(
        per_call("failure", "run's auction", "role", "role's run"),
        not_applicable("No call creates this task directly, so it has the policy of its handler."),
    ),
    ("deadline", "schedule"): refused(
        'A schedule takes no `deadline=`. With `overlap="replace"`, the next occurrence cancels a late task.',
        InvalidSchedule,
        "takes no option deadline=",
    ),
    ("trace", "schedule"): not_applicable("An occurrence has no caller, so it starts a new trace."),
    ("deadline", "failure"): not_applicable("A failure task has no deadline, because it must also report an expiry."),
    ("limit per key", "routed"): refused(
        "A task cannot be routed if its capability has limits. Give each group of agents a separate capability.",
        ConfigError,
        "limits",
    ),
    ("replay", "run's task"): refused(
        "If its run has moved on or ended, `dead replay` reports that and keeps the dead letter. "
        "[Retry the run](../workflows/retrying.md) instead.",
        NotReplayed,
        "^unwanted",
    ),
    **dict.fromkeys(
        [("retention", "role"), ("retention", "role's run")],
        refused(
            "`@agent.on` takes no `retention=`. The asking run's journal keeps the answer.", TypeError, "retention"
        ),
    ),
    ("rejection", "role"): broken(
        "The task ends without a retry or a dead letter, but `answers.refused` has only the reason of a `Reject`.",
        "'sold out' == 'OutOfStock'",
    ),
    **dict.fromkeys(
        [("root cause", "role"), ("root cause", "role's run")],
        not_applicable("A failed role raises nothing by itself. The vote or collection lists the text of its error."),
    ),
    **dict.fromkeys(
        [("dead letter", "role's run"), ("replay", "role's run")],
        not_applicable("The role's run fails and leaves no dead letter. A retry of the asking run resumes it."),
    ),
    **dict.fromkeys(
        [("run_until_idle", "routed"), ("burst", "routed")],
        refused(
            "Routing needs a running agent, so `enqueue` raises `NoCapableAgent` or `UnknownAgent`. "
            "Enqueue inside `working` instead.",
            NoCapableAgent,
            "no live agent",
        ),
    ),
}


def page() -> Iterator[str]:
    """Yield the generated part of docs/reference/contract.md."""
    notes = list(dict.fromkeys(gap.why for gap in GAPS.values()))

    def cell(promise: str, kind: str) -> str:
        gap = GAPS.get((promise, kind))
        return f"**{gap.verdict}** ({notes.index(gap.why) + 1})" if gap else "yes"

    yield f"## Table\n\n| Guarantee | {' | '.join(kind.name for kind in KINDS)} |\n|{'---|' * (len(KINDS) + 1)}"
    for promise in PROMISES:
        yield f"| {promise.name} | {' | '.join(cell(promise.name, kind.name) for kind in KINDS)} |"
    yield "\n## Exceptions\n"
    yield from (f"{number}. {why}" for number, why in enumerate(notes, 1))
    yield "\n## Guarantees\n\n| Guarantee | Meaning |\n|---|---|"
    yield from (f"| {promise.name} | {getdoc(promise.check)} |" for promise in PROMISES)
    yield "\n## Kinds of work\n\n| Kind | Meaning |\n|---|---|"
    yield from (f"| {kind.name} | {kind.about[0].upper()}{kind.about[1:]} |" for kind in KINDS)
    yield from inheritance.page()
