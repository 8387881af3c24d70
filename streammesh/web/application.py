"""The console as an ASGI application: its routes, and how errors of the mesh become pages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import BaseRoute, Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp

from streammesh.client.mesh import Mesh
from streammesh.errors import (
    AuctionNotFound,
    ConfigError,
    InvalidName,
    MeshError,
    NoCapableAgent,
    PayloadError,
    QuestionNotFound,
    RunNotFound,
    ScheduleNotFound,
    ServerFull,
    StoreUnavailable,
    TaskNotFound,
    Unconfirmed,
    UnknownAgent,
    VoteNotFound,
)
from streammesh.web.access import Access, Identify
from streammesh.web.confirmation import confirmation
from streammesh.web.console import Console
from streammesh.web.guard import ANSWERS, Guard, base_of
from streammesh.web.pages import (
    agents,
    bulk_acts,
    capabilities,
    dead_letters,
    decisions,
    events,
    inbox,
    limits,
    overview,
    runs,
    schedules,
    tasks,
    trace,
)

Page = Callable[[Console, Request], Awaitable[Response]]
#: Path -> its page, and what a form of that page does.
PAGES: tuple[tuple[str, Page, Page | None], ...] = (
    ("/", overview.overview, None),
    ("/checks", overview.doctor, None),
    ("/metrics", overview.metrics, None),
    ("/healthz", overview.healthy, None),
    ("/inbox", inbox.listing, None),
    ("/inbox/{id:path}", inbox.show, inbox.answer),
    ("/tasks", tasks.listing, None),
    ("/tasks/{id:path}", tasks.show, tasks.act),
    ("/runs", runs.listing, runs.start),
    ("/runs/{id:path}", runs.show, runs.act),
    ("/dead", dead_letters.listing, None),
    ("/dead/{id}", dead_letters.show, dead_letters.act),
    ("/bulk", bulk_acts.listing, None),
    ("/bulk/new", bulk_acts.choose, bulk_acts.begin),
    ("/bulk/{id}", bulk_acts.show, bulk_acts.act),
    ("/agents", agents.listing, None),
    ("/agents/{id}", agents.show, agents.act),
    ("/capabilities", capabilities.listing, None),
    ("/capabilities/{name}", capabilities.show, capabilities.act),
    ("/limits", limits.listing, limits.act),
    ("/schedules", schedules.listing, None),
    ("/schedules/{name}", schedules.show, schedules.act),
    ("/decisions", decisions.listing, None),
    ("/votes/{id:path}", decisions.show_vote, decisions.close_vote),
    ("/auctions/{id:path}", decisions.show_auction, decisions.cancel_auction),
    ("/flows/{id:path}", trace.show, None),
    ("/events", events.listing, None),
)  # fmt: skip
_MISSING = (
    TaskNotFound, RunNotFound, QuestionNotFound, ScheduleNotFound, AuctionNotFound, VoteNotFound, UnknownAgent,
    NoCapableAgent,
)  # fmt: skip


def create_app(
    mesh: Mesh,
    *,
    token: str = "",
    viewer_token: str = "",
    hosts: Iterable[str] = (),
    read_only: bool = False,
    identify: Identify | None = None,
) -> ASGIApp:
    """The console of ``mesh``, to be mounted in a web application of your own, which opens and closes the mesh.

    ``token`` opens the console (16 characters at least), ``viewer_token`` opens it for those who may change nothing. In
    an application that knows its users, ``identify`` takes their place: it gets a request, and returns the name of who
    asks, as a `Viewer` where that one may only look, or None for somebody who may not come in. ``hosts`` are the names
    by which browsers reach it, besides those of this machine. ``read_only`` refuses every act. Raises ConfigError.
    """
    if not token and identify is None:
        raise ConfigError("a console needs token=…, or identify=…, or everybody who reaches it could use it")
    rules = Access(token, hosts, identify, read_only=read_only, viewer_token=viewer_token)
    return application_of(Console(mesh, rules))


def application_of(console: Console) -> ASGIApp:
    """The pages of ``console``, behind its guard."""

    def served(page: Page) -> Callable[[Request], Awaitable[Response]]:
        async def endpoint(request: Request) -> Response:
            if request.method == "POST":
                return await confirmation(console, request) or await page(console, request)
            with console.shared_reads():
                return await page(console, request)

        return endpoint

    async def login(request: Request, remark: str, status: int) -> Response:
        return console.bare_page(request, "login.html", status, remark=remark, to=request.query_params.get("to", "/"))

    async def fault(request: Request, error: Exception) -> Response:
        return await _fault(console, request, error)

    routes: list[BaseRoute] = [Mount("/static", StaticFiles(directory=Path(__file__).parent / "static"))]
    for path, show, act in PAGES:
        routes.append(Route(path, served(show), methods=["GET"]))
        if act is not None:
            routes.append(Route(path, served(act), methods=["POST"]))
    routes.append(Route("/find", served(_find), methods=["GET"]))
    routes.append(Route(f"{ANSWERS}{{id:path}}", served(inbox.show_linked), methods=["GET"]))
    routes.append(Route(f"{ANSWERS}{{id:path}}", served(inbox.answer_linked), methods=["POST"]))
    app = Starlette(routes=routes, exception_handlers={MeshError: fault, HTTPException: fault})
    return Guard(app, console.access, login)


async def _fault(console: Console, request: Request, error: Exception) -> Response:
    if isinstance(error, HTTPException):
        status, said = error.status_code, "There is no such page." if error.status_code == 404 else error.detail
    elif isinstance(error, StoreUnavailable) and not isinstance(error, ServerFull | Unconfirmed):
        status, said = 503, str(error)
    elif isinstance(error, _MISSING):
        status, said = 404, str(error)
    else:
        status, said = 400 if isinstance(error, PayloadError | InvalidName | ConfigError) else 409, str(error)
    # Somebody with a link to one question sees nothing else of the mesh.
    if status != 503 and "streammesh.who" in request.scope:
        try:
            title = "That is not here" if status == 404 else "That did not work"
            return await console.page(request, "fault.html", title=title, said=said, status=status)
        except StoreUnavailable as unavailable:
            status, said = 503, str(unavailable)
    return console.bare_page(request, "bare_fault.html", status, said=said, away=status == 503)


async def _find(console: Console, request: Request) -> Response:
    """Go to the thing with that id or name."""
    id = request.query_params.get("id", "").strip()
    mesh, base = console.mesh, base_of(request)
    part = console.templates.filters["part"]
    seen = await console.overview()
    if any(one.capability == id for one in seen.capabilities):
        return RedirectResponse(f"{base}/capabilities/{part(id)}", 303)
    if any(id in (one.id, one.name) for one in seen.agents):
        return RedirectResponse(f"{base}/agents/{part(id)}", 303)
    if id in await runs.known_workflows(console):
        return RedirectResponse(f"{base}/runs?workflow={part(id)}", 303)
    if any(one.name == id for one in await console.read("limits", mesh.limits.all)):
        return RedirectResponse(f"{base}/limits#limit-{part(id)}", 303)
    for place, look in (("tasks", mesh.queue.record), ("runs", mesh.journal.head), ("inbox", mesh.inbox.question)):
        try:
            await look(id)
        except StoreUnavailable:
            raise
        except MeshError:
            continue
        return RedirectResponse(f"{base}/{place}/{part(id)}", 303)
    raise TaskNotFound(f"nothing in this mesh has the id or name {id!r:.80}", id=id)
