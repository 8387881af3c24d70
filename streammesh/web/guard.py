"""ASGI middleware that applies the access rules and security headers to every request.

It rejects unknown hosts (421), requests without a session (401, or the login page), cross-site actions
(403), and actions without write access (403). GET and HEAD never change the mesh. Answer links carry a signed key and
need no session.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable
from html import escape
from http import HTTPStatus
from urllib.parse import parse_qsl, quote

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import HTMLResponse, PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from streammesh.web.access import SESSION_LIFETIME_S, Access, QuestionLink, Viewer

HEADERS = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
        "form-action 'self'; frame-ancestors 'none'; base-uri 'none'"
    ),
    "x-content-type-options": "nosniff",
    # With "no-referrer", browsers on plain HTTP would also omit the origin of the console's own forms.
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}
#: The path prefix of answer links. The rest of the path is the question ID.
ANSWERS = "/answer/"
MAX_FORM_BYTES = 1024 * 1024
Render = Callable[..., Response]


def base_of(request: Request) -> str:
    """Return the path at which the console is mounted, without a trailing slash."""
    return str(request.scope.get("root_path", "")).rstrip("/")


def current_user(request: Request) -> str:
    return str(request.scope["streammesh.who"])


def link_of(request: Request) -> QuestionLink:
    """Return the verified, unexpired answer link of this request."""
    link: QuestionLink = request.scope["streammesh.link"]
    return link


def is_viewer(request: Request) -> bool:
    """Return whether the user has read-only access."""
    return isinstance(request.scope["streammesh.who"], Viewer)


def form_of(request: Request) -> list[tuple[str, str]]:
    """Return the fields of the submitted form, in order. Line breaks are LF."""
    found: list[tuple[str, str]] = request.scope.get("streammesh.form", [])
    return found


def input_of(request: Request) -> list[tuple[str, str]]:
    """Return the submitted form without its CSRF token and its confirmation, which another page must not pass on."""
    return [(name, text) for name, text in form_of(request) if name not in ("word", "sure")]


def hidden_fields(request: Request) -> dict[str, str]:
    """Return the session's CSRF token, if any, and a new ID with which a form applies once."""
    return {"word": request.scope.get("streammesh.csrf", ""), "form_id": secrets.token_urlsafe(16)}


def resend_page(render: Render, request: Request, outcome: str, why: str, status: int, to: str = "") -> Response:
    """Show the submitted form and a button that sends it again, to `to` or the same address. See `resend.html`."""
    form = input_of(request)
    return render(request, "resend.html", status, outcome=outcome, why=why, to=to, form=form, **hidden_fields(request))


def ask_for_login(render: Render, request: Request) -> Response:
    """Answer a request that has no session. After the login, a browser returns to its page or form."""
    path = request.scope["path"].removeprefix(base_of(request)) or "/"
    to = "/" if path == "/logout" else path + (f"?{request.url.query}" if request.url.query else "")
    if "text/html" not in request.headers.get("accept", ""):
        response = _error(401, "send the console token in the header Authorization: Bearer …")
    elif request.method == "POST" and path != "/logout":
        form = [("to", to), *((f"kept.{name}", text) for name, text in input_of(request))]
        response = render(request, "login.html", 401, remark="Your session has ended, so nothing was done.", form=form)
    else:
        return RedirectResponse(f"{base_of(request)}/login?to={quote(to, safe='')}", 303)
    response.headers["www-authenticate"] = "Bearer"
    return response


class Guard:
    """Passes a request on to `app` or rejects it. `app` checks for logouts. `render` needs no Redis."""

    def __init__(self, app: ASGIApp, access: Access, render: Render) -> None:
        self._app = app
        self._access = access
        self._render = render

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope, receive)

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers[name] = value
                headers.setdefault("cache-control", "no-store")
                # Starlette's trailing-slash redirects use the Host header, which may be internal behind a proxy.
                path = headers.get("location", "").removeprefix(f"{request.url.scheme}://{request.url.netloc}")
                if _is_local(path):
                    headers["location"] = path
            await send(message)

        response = await self._intercept(request)
        await (response or self._app)(scope, receive, send_with_headers)

    async def _intercept(self, request: Request) -> Response | None:
        """Return the response for a request that the guard handles itself, or None to pass the request on."""
        access, path = self._access, request.scope["path"].removeprefix(base_of(request)) or "/"
        if path == "/healthz" and request.method != "POST":
            # Probes have no token and connect by IP address. The response reveals only whether Redis is up.
            return None
        if not access.known_host(request) and not access.has_token(request):
            host = request.headers.get("host", "")
            return _error(421, f"the host name {host!r:.80} is not allowed; an operator can add it with --allow-host")
        if request.method not in ("GET", "HEAD", "POST"):
            return _error(405, "the console supports only GET, HEAD and POST")
        if path.startswith("/static/"):
            return None
        if request.method == "POST" and (rejection := await self._accept_form(request)) is not None:
            return rejection
        if path.startswith(ANSWERS):
            return self._check_link(request, path.removeprefix(ANSWERS))
        if path == "/login" and access.identify is None:
            return await self._handle_login(request)
        return await self._check_user(request, path)

    async def _accept_form(self, request: Request) -> Response | None:
        """Read the submitted form for `form_of`, or return an error response."""
        if not self._access.same_origin(request):
            return _error(403, "the request did not come from a console page, so nothing was done")
        form = await _read_form(request)
        if form is None:
            return _error(413, f"a form may have at most {MAX_FORM_BYTES} bytes")
        request.scope["streammesh.form"] = form
        return None

    async def _check_user(self, request: Request, path: str) -> Response | None:
        """Identify the user. Return None if the user may make this request."""
        access, who = self._access, await self._access.who(request)
        if who is None and access.identify is not None:
            return _error(403, "you have no access to this console")
        if who is None:
            return ask_for_login(self._render, request)
        request.scope.update({"streammesh.who": who, "streammesh.csrf": access.csrf_token(request, who)})
        if request.method == "POST" and path != "/logout":
            if access.read_only:
                return _error(403, "this console is read-only: nothing was done")
            if is_viewer(request):
                return _error(403, "you have read-only access; log in with the operator token to make changes")
            if dict(form_of(request)).get("word") != access.csrf_token(request, who):
                return resend_page(self._render, request, "not sent", "This form is from another session.", 403)
        return None

    def _check_link(self, request: Request, id: str) -> Response | None:
        """Return an error response unless the request has a valid answer link for the question `id`."""
        link = self._access.question_link(id, request.query_params.get("key", ""))
        if link is None:
            return _error(403, "this answer link is not valid; check that you copied all of it")
        if link.until <= time.time():
            return _error(410, "this link has expired; ask for a new one")
        if self._access.read_only and request.method == "POST":
            return _error(403, "this console is read-only: nothing was done")
        request.scope["streammesh.link"] = link
        return None

    def _login(self, request: Request, remark: str, status: int) -> Response:
        to = request.query_params.get("to", "")
        form = form_of(request) or [("to", to if _is_local(to) else "/")]
        return self._render(request, "login.html", status, remark=remark, form=form)

    async def _handle_login(self, request: Request) -> Response:
        """Show the login page, or log in with a token or a one-time code."""
        if request.method != "POST":
            code = request.query_params.get("code")
            if code is None:
                return self._login(request, "", 200)
            cookie = self._access.redeem(code)
            if cookie:
                return await self._start_session(request, cookie, "/")
            if cookie is None:
                return self._login(request, "This link is for another console, or the console has restarted.", 403)
            return self._login(request, "This link has been used. Enter the token, or create a new link.", 410)
        address = request.client.host if request.client else ""
        if not self._access.tries_left(address):
            return self._login(request, "Too many failed logins from your address. Try again in a minute.", 429)
        form = dict(form_of(request))
        who = self._access.named(form.get("token", "").strip(), form.get("name", ""))
        if who is None:
            self._access.tries_left(address, failed=True)
            return self._login(request, "Invalid token.", 403)
        to = form.get("to", "")
        return await self._start_session(request, self._access.session(who), to if _is_local(to) else "/")

    async def _start_session(self, request: Request, cookie: str, to: str) -> Response:
        """Set the session cookie, and offer the form that the login interrupted or redirect through an HTML page.

        Browsers do not send a `SameSite=Strict` cookie after an HTTP redirect that started in an email or chat.
        """
        target = escape(base_of(request) + to, quote=True)
        page: Response = HTMLResponse(
            '<!doctype html><meta charset="utf-8"><title>streammesh</title><link rel="icon" href="data:,">'
            f'<meta http-equiv="refresh" content="0;url={target}"><p><a href="{target}">Continue to the console</a>'
        )
        if kept := [(name.removeprefix("kept."), text) for name, text in form_of(request) if name.startswith("kept.")]:
            # The form needs the CSRF token of the new session.
            request.cookies[self._access.cookie] = cookie
            csrf = self._access.csrf_token(request, await self._access.who(request) or "")
            request.scope.update({"streammesh.form": kept, "streammesh.csrf": csrf})
            page = resend_page(self._render, request, "not sent", "", 200, to)
        page.set_cookie(
            self._access.cookie,
            cookie,
            max_age=SESSION_LIFETIME_S,
            path=base_of(request) or "/",
            httponly=True,
            samesite="strict",
            secure=request.url.scheme == "https",
        )
        return page


def _is_local(path: str) -> bool:
    """Return whether `path` is a local path that no browser would interpret as another site."""
    return path.startswith("/") and not path.startswith("//") and path.isprintable() and "\\" not in path


def _error(status: int, why: str) -> Response:
    return PlainTextResponse(f"{HTTPStatus(status).phrase}: {why}\n", status)


async def _read_form(request: Request) -> list[tuple[str, str]] | None:
    """Parse the form in the request body, or return None if it is too large."""
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > MAX_FORM_BYTES:
            return None
    fields = parse_qsl(body.decode(errors="replace"), keep_blank_values=True)
    return [(name.replace("\r\n", "\n"), text.replace("\r\n", "\n")) for name, text in fields]
