"""The access log and the Prometheus metrics of one gateway replica."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route, Router
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from streammesh.inspection.metrics.prometheus_text import Metric, histogram_samples
from streammesh.text.printable import logger

_BOUNDS_S = (0.005, 0.025, 0.1, 0.25, 1, 2.5, 10, 30, 60)
#: The status of a request whose client disconnected before the response, as in nginx.
_DISCONNECTED = 499
_log = logger("streammesh.gateway.access")


@dataclass(slots=True)
class RequestNotes:
    """The facts that the layers of a gateway report about one request. ``problem`` never quotes the request."""

    caller: str = ""
    call: str = ""
    #: The name of the capability or workflow, if the request created the call.
    started: str = ""
    over_quota: bool = False
    problem: str = ""
    #: The issuer, audience and client ID of a rejected access token.
    rejected_claims: dict[str, str] = field(default_factory=dict)


def notes_of(scope: Scope) -> RequestNotes:
    notes: RequestNotes = scope.setdefault("streammesh.notes", RequestNotes())
    return notes


class RequestMonitor:
    """Counts and logs requests. ``idle`` is set while no request is in progress."""

    def __init__(self) -> None:
        self.idle = asyncio.Event()
        self.idle.set()
        self._open: Counter[str] = Counter()
        self._responses: Counter[tuple[str, int]] = Counter()
        self._durations: defaultdict[str, defaultdict[str, float]] = defaultdict(lambda: defaultdict(float))
        self._started: Counter[str] = Counter()
        self._over_quota = 0

    async def observe(self, app: ASGIApp, route: str, scope: Scope, receive: Receive, send: Send) -> None:
        """Let ``app`` serve a request for ``route``."""
        notes, status, began = notes_of(scope), 0, time.monotonic()

        async def sending(message: Message) -> None:
            nonlocal status
            status = message.get("status", status)
            await send(message)

        self._open[route] += 1
        self.idle.clear()
        try:
            await app(scope, receive, sending)
        except Exception:
            status = status or 500
            raise
        finally:
            self._open[route] -= 1
            if not self._open.total():
                self.idle.set()
            status, seconds = status or _DISCONNECTED, time.monotonic() - began
            self._count(route, status, seconds, notes)
            if (route, status) != ("/healthz", 200):
                _write_log(scope, status, seconds, notes)

    def _count(self, route: str, status: int, seconds: float, notes: RequestNotes) -> None:
        self._responses[route, status] += 1
        bound = next((f"{bound:g}" for bound in _BOUNDS_S if seconds <= bound), "inf")
        self._durations[route][f"request_to_{bound}"] += 1
        self._durations[route]["request_ms"] += seconds * 1000
        self._over_quota += notes.over_quota
        if notes.started:
            self._started[notes.started] += 1

    def metrics(self) -> list[Metric]:
        """Return the metrics. Callers cannot choose a label's value, so the number of series is bounded."""
        responses = [("", {"route": route, "status": str(code)}, n) for (route, code), n in self._responses.items()]
        running = [("", {"route": route}, n) for route, n in self._open.items()]
        started = [("", {"name": name}, n) for name, n in self._started.items()]
        durations = [
            sample
            for route, counts in self._durations.items()
            for sample in histogram_samples({"route": route}, counts, "request", _BOUNDS_S)
        ]
        name = "streammesh_gateway_{}".format
        return [
            Metric(name("requests_total"), "counter", "Finished requests.", tuple(responses)),
            Metric(name("requests_in_progress"), "gauge", "Open requests, including streams.", tuple(running)),
            Metric(name("request_duration_seconds"), "histogram", "Duration of a request.", tuple(durations)),
            Metric(name("calls_started_total"), "counter", "Tasks and runs that callers started.", tuple(started)),
            Metric(
                name("over_quota_total"), "counter", "Requests that exceeded a quota.", (("", {}, self._over_quota),)
            ),
        ]


def metrics_application(endpoint: Callable[[Request], Awaitable[Response]]) -> ASGIApp:
    """Return an application for a separate port, so that the public proxy does not expose the metrics."""
    return Router([Route("/metrics", endpoint)])


def _write_log(scope: Scope, status: int, seconds: float, notes: RequestNotes) -> None:
    if not _log.isEnabledFor(logging.INFO):
        return
    # The query is left out, because it can hold the signature of a stream URL.
    request = {"method": scope["method"], "path": scope["path"][:200], "status": status, "ms": round(seconds * 1000)}
    client = (scope.get("client") or ("",))[0]
    known = {"client": client, "caller": notes.caller, "call": notes.call, "problem": notes.problem}
    known = {name: value for name, value in known.items() if value} | notes.rejected_claims
    details = "".join(f" {name}={value!r}" if " " in value else f" {name}={value}" for name, value in known.items())
    _log.info("%s %s %d %d ms%s", *request.values(), details, extra=request | known)
