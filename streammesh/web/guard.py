"""The door of the console: every request passes here, so no page and no act can forget a rule.

A request is refused for a foreign host (421), without a session (the login page, or 401), as an act that another site
may have sent (403), and as any act where the console is read-only (403). GET and HEAD change nothing in the mesh.
The only pages that need no session are those of a link to one question, which has a key of its own.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from html import escape
from http import HTTPStatus
from urllib.parse import parse_qsl, quote

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from streammesh.web.access import LASTS, Access, QuestionLink, Viewer

HEADERS = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
    ),
    "x-content-type-options": "nosniff",
    # Not "no-referrer": on plain http a browser would then hide the origin of our own forms as well.
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}
#: Below this path are the questions that a link opens: the rest of the path is the id of one.
ANSWERS = "/answer/"
#: The most bytes of a form.
LARGEST_FORM = 1024 * 1024
LoginPage = Callable[[Request, str, int], Awaitable[Response]]


def base_of(request: Request) -> str:
    """The path under which the console is mounted, without a slash at its end."""
    return str(request.scope.get("root_path", "")).rstrip("/")


def who_asks(request: Request) -> str:
    """The name of who has sent the request."""
    return str(request.scope["streammesh.who"])


def link_of(request: Request) -> QuestionLink:
    """The link by which somebody without a session has come; its time is not over."""
    link: QuestionLink = request.scope["streammesh.link"]
    return link


def only_looks(request: Request) -> bool:
    """Whether the one who has sent the request may change nothing."""
    return isinstance(request.scope["streammesh.who"], Viewer)


def form_of(request: Request) -> list[tuple[str, str]]:
    """The fields of the form of an act, in their order."""
    found: list[tuple[str, str]] = request.scope["streammesh.form"]
    return found


class Guard:
    """Lets a request through to ``app``, or answers it. ``login`` makes the login page: request, remark, status."""

    def __init__(self, app: ASGIApp, access: Access, login: LoginPage) -> None:
        self._app = app
        self._access = access
        self._login = login

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope, receive)

        async def sealed(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers[name] = value
                headers.setdefault("cache-control", "no-store")
                # Starlette's trailing-slash redirects name the Host header, which behind a proxy may be an inner one.
                path = headers.get("location", "").removeprefix(f"{request.url.scheme}://{request.url.netloc}")
                if _is_local(path):
                    headers["location"] = path
            await send(message)

        answer = await self._answer(request)
        await (answer or self._app)(scope, receive, sealed)

    async def _answer(self, request: Request) -> Response | None:
        """The answer to a request that goes no further; None for one that may pass."""
        access, path = self._access, request.scope["path"].removeprefix(base_of(request)) or "/"
        if path == "/healthz" and request.method != "POST":
            # Probes have no token, and come by the address; it tells nothing but whether the mesh answers.
            return None
        if not access.known_host(request) and not access.has_token(request):
            host = request.headers.get("host", "")
            return _refusal(
                421, f"this console is not reached as {host!r:.80}; its operator may allow that: --allow-host"
            )
        if request.method not in ("GET", "HEAD", "POST"):
            return _refusal(405, "the console knows GET and POST")
        if path.startswith("/static/"):
            return None
        if request.method == "POST":
            if not access.same_origin(request):
                return _refusal(403, "this did not come from a page of the console, so it was not done")
            form = await _read_form(request)
            if form is None:
                return _refusal(413, f"a form has {LARGEST_FORM} bytes at most")
            request.scope["streammesh.form"] = form
        if path.startswith(ANSWERS):
            return self._by_link(request, path.removeprefix(ANSWERS))
        if path == "/login" and access.identify is None:
            return await self._enter(request)
        who = await access.who(request)
        if who is None:
            return await self._unknown(request, path)
        request.scope["streammesh.who"] = who
        if path == "/logout" and request.method == "POST":
            left = RedirectResponse(f"{base_of(request)}/login", 303)
            left.delete_cookie(access.cookie, path=base_of(request) or "/")
            return left
        if request.method == "POST":
            if access.read_only:
                return _refusal(403, "this console is read-only: nothing was done")
            if only_looks(request):
                return _refusal(403, "you may look, and change nothing: the operator's token opens the rest")
            if dict(form_of(request)).get("word") != access.word(request, who):
                return _refusal(403, "this form is from another session: load its page again, and send it once more")
        return None

    def _by_link(self, request: Request, id: str) -> Response | None:
        """None for somebody whose link opens the question ``id``."""
        link = self._access.question_link(id, request.query_params.get("key", ""))
        if link is None:
            return _refusal(403, "this link opens no question of this mesh; was it copied whole?")
        if link.until <= time.time():
            return _refusal(410, "the time of this link is over: ask for another one")
        if self._access.read_only and request.method == "POST":
            return _refusal(403, "this console is read-only: nothing was done")
        request.scope["streammesh.link"] = link
        return None

    async def _unknown(self, request: Request, path: str) -> Response:
        if self._access.identify is not None:
            return _refusal(403, "you have no access to this console")
        if request.method == "GET" and "text/html" in request.headers.get("accept", ""):
            query = f"?{request.url.query}" if request.url.query else ""
            return RedirectResponse(f"{base_of(request)}/login?to={quote(path + query, safe='')}", 303)
        refused = _refusal(401, "give the console's token: Authorization: Bearer …")
        refused.headers["www-authenticate"] = "Bearer"
        return refused

    async def _enter(self, request: Request) -> Response:
        """The login page, and what it and a one-time link do."""
        if request.method != "POST":
            code = request.query_params.get("code")
            if code is None:
                return await self._login(request, "", 200)
            cookie = self._access.redeem(code)
            if cookie:
                return self._welcome(request, cookie, "/")
            if cookie is None:
                return await self._login(request, "This link is of another console, or of one that was restarted.", 403)
            return await self._login(request, "This link has been used. Give the token, or print a new link.", 410)
        address = request.client.host if request.client else ""
        if not self._access.tries_left(address):
            return await self._login(request, "Too many wrong tokens from your address: try again in a minute.", 429)
        form = dict(form_of(request))
        who = self._access.named(form.get("token", "").strip(), form.get("name", ""))
        if who is None:
            self._access.tries_left(address, failed=True)
            return await self._login(request, "That is not the token of this console.", 403)
        to = form.get("to", "")
        return self._welcome(request, self._access.session(who), to if _is_local(to) else "/")

    def _welcome(self, request: Request, cookie: str, to: str) -> Response:
        """Set the cookie, and go on by a page of our own: browsers would not send a strict cookie to where a link in a
        mail or chat redirects."""
        target = escape(base_of(request) + to, quote=True)
        page = HTMLResponse(
            '<!doctype html><meta charset="utf-8"><title>streammesh</title><link rel="icon" href="data:,">'
            f'<meta http-equiv="refresh" content="0;url={target}"><p><a href="{target}">Go on to the console</a>'
        )
        page.set_cookie(
            self._access.cookie,
            cookie,
            max_age=LASTS,
            path=base_of(request) or "/",
            httponly=True,
            samesite="strict",
            secure=request.url.scheme == "https",
        )
        return page


def _is_local(path: str) -> bool:
    """Whether a page of the console has that path: nothing that a browser takes for another site."""
    return path.startswith("/") and not path.startswith("//") and path.isprintable() and "\\" not in path


def _refusal(status: int, why: str) -> Response:
    return PlainTextResponse(f"{HTTPStatus(status).phrase}: {why}\n", status)


async def _read_form(request: Request) -> list[tuple[str, str]] | None:
    """The fields of the body; None where it is too large."""
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > LARGEST_FORM:
            return None
    return parse_qsl(body.decode(errors="replace"), keep_blank_values=True)
