"""Every list, search and preview. `rare` records are few at any size, so a search for them has a constant answer."""

from __future__ import annotations

from collections.abc import AsyncIterable, Awaitable, Callable
from datetime import UTC, datetime
from typing import Any

from ops.bench.read_costs.stock import RARE_HEADER
from streammesh import Mesh, Page

PAST, FUTURE = datetime(2020, 1, 1, tzinfo=UTC), datetime(2999, 1, 1, tzinfo=UTC)


async def _all(items: AsyncIterable[Any]) -> list[Any]:
    return [item async for item in items]


async def _pages(fetch: Callable[..., Awaitable[Page[Any]]], **filters: Any) -> list[Any]:
    found = list(page := await fetch(limit=100, **filters))
    while page.cursor:
        found += (page := await fetch(limit=100, cursor=page.cursor, **filters))
    return found


#: The synchronous client calls the same methods.
API: dict[str, Callable[[Mesh], Awaitable[Any]]] = {
    "tasks()": lambda mesh: mesh.tasks(),
    "tasks(), all pages": lambda mesh: _pages(mesh.tasks),
    "tasks('queued', 'mail'), all pages": lambda mesh: _pages(mesh.tasks, state="queued", capability="mail"),
    "tasks('dead')": lambda mesh: mesh.tasks("dead"),
    "tasks(capability=rare)": lambda mesh: mesh.tasks(capability="report"),
    "tasks(header=rare)": lambda mesh: mesh.tasks(header=RARE_HEADER),
    "tasks(header=common), all pages": lambda mesh: _pages(mesh.tasks, header={"customer": "big"}),
    "tasks('failed', header=common)": lambda mesh: mesh.tasks("failed", header={"customer": "big"}),
    "tasks(prefix=rare)": lambda mesh: mesh.tasks(prefix="rare-"),
    "tasks(since=future)": lambda mesh: mesh.tasks(since=FUTURE),
    "tasks(until=future)": lambda mesh: mesh.tasks(until=FUTURE),
    "runs()": lambda mesh: mesh.runs(),
    "runs(), all pages": lambda mesh: _pages(mesh.runs),
    "runs('failed')": lambda mesh: mesh.runs("failed"),
    "runs('stuck')": lambda mesh: mesh.runs("stuck"),
    "runs(workflow=rare)": lambda mesh: mesh.runs(workflow="invoice"),
    "runs(header=rare)": lambda mesh: mesh.runs(header=RARE_HEADER),
    "runs(prefix=rare)": lambda mesh: mesh.runs(prefix="rare-"),
    "runs(since=future)": lambda mesh: mesh.runs(since=FUTURE),
    "runs(until=past)": lambda mesh: mesh.runs(until=PAST),
    "runs(ended_since=future)": lambda mesh: mesh.runs(ended_since=FUTURE),
    "runs(error_type=rare)": lambda mesh: mesh.runs(error_type="KeyError"),
    "runs(top_level=True)": lambda mesh: mesh.runs(top_level=True),
    "run(id).history()": lambda mesh: mesh.run("rare-invoice").history(),
    "inbox.count()": lambda mesh: mesh.inbox.count(),
    "inbox.count(to=rare)": lambda mesh: mesh.inbox.count("legal"),
    "inbox.count(header=rare)": lambda mesh: mesh.inbox.count(header=RARE_HEADER),
    "inbox.questions()": lambda mesh: mesh.inbox.questions(),
    "inbox.questions(to=rare)": lambda mesh: mesh.inbox.questions("legal"),
    "inbox.questions(header=rare)": lambda mesh: mesh.inbox.questions(header=RARE_HEADER),
    "dead.counts()": lambda mesh: mesh.dead.counts(),
    "dead.letters()": lambda mesh: _all(mesh.dead.letters()),
    "dead.letters(error=rare)": lambda mesh: _all(mesh.dead.letters(error="KeyError")),
    "dead.newest(50)": lambda mesh: mesh.dead.newest(50),
    "dead.newest(50, error=rare)": lambda mesh: mesh.dead.newest(50, error="KeyError"),
    "dead.letter(id)": lambda mesh: mesh.dead.letter("rare-charge-0"),
    "erase(header=rare, dry_run=True)": lambda mesh: mesh.erase(header=RARE_HEADER, dry_run=True),
    "erase(runs=one, dry_run=True)": lambda mesh: mesh.erase(runs=["rare-invoice"], dry_run=True),
    "erase(tasks=one, dry_run=True)": lambda mesh: mesh.erase(tasks=["rare-store-0"], dry_run=True),
    "list_schedules()": lambda mesh: mesh.list_schedules(),
    "limits.all()": lambda mesh: mesh.limits.all(),
    "agents()": lambda mesh: mesh.agents(),
    "peers(capability)": lambda mesh: mesh.peers("store", fresh=True),
    "find(capability)": lambda mesh: mesh.find("store"),
}

#: A path to get, or the method and parameters of a JSON-RPC request to the protocol's path.
GATEWAY: tuple[str | tuple[str, str, dict[str, Any]], ...] = (
    *("/v1/calls", "/v1/calls?limit=5 > next", "/v1/calls?state=failed", "/v1/calls?name=store", "/openapi.json"),
    ("mcp", "tools/list", {}),
    ("a2a", "ListTasks", {}),
    ("a2a", "ListTasks", {"contextId": "rare"}),
    ("a2a", "ListTasks", {"status": "TASK_STATE_FAILED"}),
)

#: `CURSOR` stands for the cursor that the command prints without it.
CLI = (
    *("task ls", "task ls -n 5 --cursor CURSOR", "task ls -s dead", "task ls -c report", "task ls --prefix rare-"),
    *("task ls --header customer=rare", "task explain rare-charge-0"),
    *("task cancel -c report --dry-run", "task cancel --header customer=rare --dry-run", "task cancel --all --dry-run"),
    *("run ls", "run ls -n 5 --cursor CURSOR", "run ls --all", "run ls -w invoice", "run ls --prefix rare-"),
    *("run ls --header customer=rare", "run ls --error-type KeyError", "run show rare-invoice"),
    *("run history rare-invoice", "run export --header customer=rare"),
    *(f"run {verb} --header customer=rare --dry-run" for verb in ("cancel", "terminate", "pause", "resume", "retry")),
    *("run retry --error KeyError --dry-run", "run retry --all --dry-run", "run cancel --all --dry-run"),
    *("inbox ls", "inbox ls --to legal", "inbox ls --header customer=rare"),
    *("dead ls", "dead ls --error KeyError", "dead show rare-charge-0", "dead replay --error KeyError --dry-run"),
    *("dead replay --all --dry-run", "dead rm --error KeyError --dry-run"),
    *("erase --header customer=rare --dry-run", "erase --run rare-invoice --dry-run"),
    *("erase --task rare-store-0 --dry-run", "prune --older-than 30d --dry-run"),
    *("prune --older-than 0s -w invoice --dry-run", "archive ls", "archive ls --prefix rare-"),
    *("schedule ls", "auction ls", "vote ls", "bulk ls", "agents ls", "agents ls --gone 1h", "agents show shop"),
    *("agents members", "caps ls", "limits ls", "limits show partner", "events", "events -c report"),
    *("trace rare-invoice", "info", "top --count 1", "metrics --once", "keys", "doctor"),
)

#: `PATH > TEXT` follows the first link with TEXT in its tag. `TEXT : WORD` prefers a link whose page has WORD.
CONSOLE = (
    *("/", "/checks", "/metrics", "/metrics/pool", "/healthz"),
    *("/inbox", "/inbox?to=legal", "/inbox?header=customer=rare", "/inbox?to=legal > /inbox/"),
    *("/tasks", "/tasks > cursor=", "/tasks?state=all", "/tasks?state=dead", "/tasks?capability=report"),
    *("/tasks?state=all&header=customer=rare", "/tasks?state=all&prefix=rare-", "/tasks/rare-charge-0"),
    *("/runs", "/runs > cursor=", "/runs?state=failed", "/runs?header=customer=rare", "/runs?prefix=rare-"),
    *("/runs?error_type=KeyError", "/runs/rare-invoice", "/generations/0/rare-invoice", "/flows/rare-invoice"),
    *("/failed", "/failed?error_type=KeyError", "/failed > /failed/ : rare-ship-0"),
    *("/failed/retry", "/failed/retry?error_type=KeyError"),
    *("/dead", "/dead > /dead/ : rare-charge-0", "/dead > /dead/ : rare-charge-0 > verb=replay"),
    *("/bulk/new?verb=remove", "/bulk/new?verb=cancel", "/bulk/new?verb=cancel&capability=report"),
    *("/bulk", "/bulk > /bulk/ : obsolete", "/start", "/agents", "/agents/shop", "/map", "/capabilities"),
    *("/capabilities/mail", "/limits", "/schedules", "/schedules/yearly-0", "/decisions", "/votes/vote-0"),
    *("/auctions/auction-0", "/events", "/events?word=report"),
    *("/find?id=rare-invoice", "/find?id=rare-st", "/find?id=customer=rare"),
)
