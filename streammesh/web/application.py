"""Builds the console's ASGI application: routes, search and error pages."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from hashlib import sha256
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
    Forbidden,
    InvalidName,
    MeshError,
    NoCapableAgent,
    PayloadError,
    QuestionNotFound,
    RunNotFound,
    ScheduleNotFound,
    ServerFull,
    StorageUnavailable,
    StoreUnavailable,
    TaskNotFound,
    Unconfirmed,
    UnknownAgent,
    VoteNotFound,
)
from streammesh.inspection.paging import is_id_prefix
from streammesh.runs.record import RunState
from streammesh.tasks.record import TaskState
from streammesh.text.commands import commands_for
from streammesh.web.access import SESSION_LIFETIME_S, Access, Identify
from streammesh.web.confirmation import confirmation
from streammesh.web.console import Console
from streammesh.web.guard import ANSWERS, Guard, ask_for_login, base_of, resend_page
from streammesh.web.list_filter import ListFilter
from streammesh.web.once import apply_once
from streammesh.web.pages import (
    agents,
    bulk_acts,
    capabilities,
    dead_letters,
    decisions,
    events,
    failed_runs,
    inbox,
    limits,
    mesh_map,
    metrics,
    overview,
    runs,
    schedules,
    start,
    tasks,
    trace,
)

Page = Callable[[Console, Request], Awaitable[Response]]
#: Each route's path, GET handler and optional POST handler.
PAGES: tuple[tuple[str, Page, Page | None], ...] = (
    ("/", overview.overview, None),
    ("/checks", overview.doctor, None),
    ("/metrics", metrics.scrape, None),
    ("/metrics/pool", metrics.pool, None),
    ("/healthz", overview.healthy, None),
    ("/inbox", inbox.listing, None),
    ("/inbox/{id:path}", inbox.show, inbox.answer),
    ("/tasks", tasks.listing, None),
    ("/tasks/{id:path}", tasks.show, tasks.act),
    ("/runs", runs.listing, runs.act_on_list),
    ("/runs/{id:path}", runs.show, runs.act),
    ("/generations/{generation:int}/{id:path}", runs.show, None),
    ("/failed", failed_runs.listing, None),
    ("/failed/retry", failed_runs.preview, failed_runs.retry_all),
    ("/failed/{id}", failed_runs.show, None),
    ("/start", start.show, start.submit),
    ("/dead", dead_letters.listing, None),
    ("/dead/{id}", dead_letters.show, dead_letters.act),
    ("/bulk", bulk_acts.listing, None),
    ("/bulk/new", bulk_acts.choose, bulk_acts.begin),
    ("/bulk/{id}", bulk_acts.show, bulk_acts.act),
    ("/agents", agents.listing, None),
    ("/agents/{id}", agents.show, agents.act),
    ("/map", mesh_map.show, None),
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
    """Create the web console for `mesh` as an ASGI application. Your application must open and close the mesh.

    - `token`: the operator token, which allows every action. It needs at least 16 characters.
    - `viewer_token`: a second token with read-only access.
    - `identify`: replaces the tokens if your application authenticates users. It receives the request and returns the
      user's name, a `Viewer` for read-only access, or None to deny access. It may be a coroutine function.
    - `hosts`: the host names that browsers may use in addition to localhost. `*` allows any name.
    - `read_only`: rejects every action.

    Raises `ConfigError` if neither `token` nor `identify` is given, a token is too short, or both tokens are the same.
    """
    if not token and identify is None:
        raise ConfigError("a console needs token=… or identify=… to authenticate its users; pass one of them")
    rules = Access(token, hosts, identify, read_only=read_only, viewer_token=viewer_token)
    return application_of(Console(mesh, rules))


def application_of(console: Console) -> ASGIApp:
    """Build the routes of `console` and wrap them in the access guard."""

    def served(page: Page) -> Callable[[Request], Awaitable[Response]]:
        async def endpoint(request: Request) -> Response:
            with commands_for(console.mesh.namespace):
                if request.method == "POST":
                    await _check_session(console, request)
                    return await confirmation(console, request) or await apply_once(console, request, page)
                with console.shared_reads():
                    # A GET changes nothing, so the check can share a Redis call with the page's reads.
                    checking = asyncio.create_task(_check_session(console, request))
                    try:
                        return await page(console, request)
                    finally:
                        await checking

        return endpoint

    routes: list[BaseRoute] = [Mount("/static", StaticFiles(directory=Path(__file__).parent / "static"))]
    for path, show, act in PAGES:
        routes.append(Route(path, served(show), methods=["GET"]))
        if act is not None:
            routes.append(Route(path, served(act), methods=["POST"]))
    if console.access.identify is None:
        routes.append(Route("/logout", partial(_log_out, console), methods=["POST"]))
    routes.append(Route("/find", served(_find), methods=["GET"]))
    routes.append(Route(f"{ANSWERS}{{id:path}}", served(inbox.show_linked), methods=["GET"]))
    routes.append(Route(f"{ANSWERS}{{id:path}}", served(inbox.answer_linked), methods=["POST"]))
    fault = partial(_fault, console)
    app = Starlette(routes=routes, exception_handlers={MeshError: fault, HTTPException: fault})
    return Guard(app, console.access, console.bare_page)


async def _check_session(console: Console, request: Request) -> None:
    """Raise `HTTPException` if the session has logged out. Every action asks, and so finds an outage before it acts."""
    asks = request.method == "POST" or console.access.cookie in request.cookies
    if asks and await console.mesh.store.command("EXISTS", _logout_key(console, request)):
        raise HTTPException(401)
    request.scope["streammesh.checked"] = True


async def _log_out(console: Console, request: Request) -> Response:
    """End the session in every console process. In an outage the cookie stays, so that its user can try again."""
    response: Response = RedirectResponse(f"{base_of(request)}/login", 303)
    try:
        await console.mesh.store.command("SET", _logout_key(console, request), "1", "EX", SESSION_LIFETIME_S)
    except Forbidden:
        response = console.bare_page(request, "login.html", remark="", form=[], not_revoked=True)
    except StoreUnavailable as error:
        return resend_page(console.bare_page, request, "logout", str(error), 503)
    console.forget()
    response.delete_cookie(console.access.cookie, path=base_of(request) or "/")
    return response


def _logout_key(console: Console, request: Request) -> str:
    """Return the key that exists once the request's session has logged out. An answer link has no session."""
    cookie = request.cookies.get(console.access.cookie, "") if "streammesh.who" in request.scope else ""
    return console.mesh.keys.console("logout", sha256(cookie.encode()).hexdigest())


async def _fault(console: Console, request: Request, error: Exception) -> Response:
    full = isinstance(error, ServerFull)
    if isinstance(error, HTTPException):
        status, message = error.status_code, "There is no such page." if error.status_code == 404 else error.detail
    elif isinstance(error, StoreUnavailable) and not isinstance(error, ServerFull | Unconfirmed):
        status, message = 503, str(error)
    elif isinstance(error, _MISSING):
        status, message = 404, str(error)
    else:
        status, message = 400 if isinstance(error, PayloadError | InvalidName | ConfigError) else 409, str(error)
    if "streammesh.link" in request.scope and isinstance(error, MeshError):
        # Such errors name servers and keys, and the holder of a link is an outsider.
        message = "The service cannot take this request now."
    if status == 401:
        return ask_for_login(console.bare_page, request)
    if request.method == "POST" and isinstance(error, StoreUnavailable):
        outcome = "unknown" if "streammesh.checked" in request.scope else "not sent"
        return resend_page(console.bare_page, request, "full" if full else outcome, message, status)
    # The layout shows mesh data, which users of an answer link or of an ended session must not see.
    if status != 503 and "streammesh.who" in request.scope and "streammesh.checked" in request.scope:
        try:
            title = "Not found" if status == 404 else "Request failed"
            return await console.page(request, "fault.html", title=title, message=message, status=status)
        except StoreUnavailable as unavailable:
            return await _fault(console, request, unavailable)
    away = "The storage" if isinstance(error, StorageUnavailable) else "Redis"
    return console.bare_page(request, "bare_fault.html", status, message=message, away=status == 503 and away)


async def _find(console: Console, request: Request) -> Response:
    """Redirect to the item with the given ID or name, or to the list for an ID prefix or `header=value`."""
    id = request.query_params.get("id", "").strip()
    mesh, base = console.mesh, base_of(request)
    url_part = console.templates.filters["part"]
    current = await console.overview()
    if any(status.capability == id for status in current.capabilities):
        return RedirectResponse(f"{base}/capabilities/{url_part(id)}", 303)
    if any(id in (agent.id, agent.name) for agent in current.agents):
        return RedirectResponse(f"{base}/agents/{url_part(id)}", 303)
    if id in await runs.known_workflows(console):
        return RedirectResponse(f"{base}/runs?workflow={url_part(id)}", 303)
    if any(limit.name == id for limit in await console.read("limits", mesh.limits.all)):
        return RedirectResponse(f"{base}/limits#limit-{url_part(id)}", 303)
    outage: StorageUnavailable | None = None
    for section, lookup in (("tasks", mesh.queue.record), ("runs", mesh.journal.head), ("inbox", mesh.inbox.question)):
        try:
            await lookup(id)
        except StorageUnavailable as error:
            # The other searches do not need the archive.
            outage = error
            continue
        except StoreUnavailable:
            raise
        except MeshError:
            continue
        return RedirectResponse(f"{base}/{section}/{url_part(id)}", 303)
    if "=" in id or (id and is_id_prefix(id)):
        filters = ListFilter({"state": "all", "header" if "=" in id else "prefix": id})
        if (await mesh.runlist.runs(set(RunState), limit=1, **filters.arguments())).runs:
            return RedirectResponse(f"{base}/runs?{filters.link()}", 303)
        if (await mesh.tasklist.tasks(set(TaskState), limit=1, **filters.arguments())).records:
            return RedirectResponse(f"{base}/tasks?{filters.link()}", 303)
    raise outage or TaskNotFound(f"nothing in this mesh has the ID, ID prefix, name or header {id!r:.80}", id=id)
