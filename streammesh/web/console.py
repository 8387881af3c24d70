"""The state that the console's pages share, and template rendering.

All mesh data is untrusted. It reaches a page only through the templates, which escape HTML and show control and
bidirectional characters as escape codes, except in a form's values (see `form_text`).
"""

from __future__ import annotations

import asyncio
import re
import shlex
import time
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

import streammesh
from streammesh.client.mesh import Mesh
from streammesh.errors import InvalidPayload, MeshError
from streammesh.inspection.agent_versions import version_of
from streammesh.inspection.large_value_sizes import size_text, sized_field
from streammesh.inspection.overview import Overview
from streammesh.inspection.redis_cli_call import redis_auth, redis_cli
from streammesh.inspection.runs.failed_run_groups import root_error
from streammesh.inspection.runs.run_listing import WorkflowCounts
from streammesh.runs.record import RunRecord, is_generation
from streammesh.runs.token_usage import usage_text
from streammesh.serialization.large_reference import LargeValue
from streammesh.store.connections import redacted as without_password
from streammesh.store.shared_reads import SHARED, SharedReads
from streammesh.text.commands import command_line
from streammesh.text.printable import clean, json_text, pasteable
from streammesh.web.access import Access
from streammesh.web.form_text import ExactFormText, exact
from streammesh.web.guard import base_of, current_user, form_of, hidden_fields, is_viewer
from streammesh.web.outcomes import DONE
from streammesh.web.redaction import redacted
from streammesh.web.shared_looks import SharedLooks
from streammesh.wire.text_checks import truncated
from streammesh.wire.times import duration, epoch_ms, iso

T = TypeVar("T")

#: How many overviews are kept for rates and the throughput sparkline. This covers a few minutes of viewing.
OVERVIEW_HISTORY = 150
#: The seconds between the two samples that give the rates on the first page load.
FIRST_RATE_WINDOW_S = 0.4
#: How many records per shard a list reads. This is lower than in the CLI, because pages refresh continuously.
LOOKED_AT = 300
#: The maximum number of capabilities on a page.
CAPABILITIES = 200
#: Values are truncated to these lengths on detail pages and in lists.
MAX_VALUE_CHARS = 100_000
MAX_PREVIEW_CHARS = 160


def _sanitize(value: Any) -> Any:
    """Make control characters visible. Jinja calls this for every expression, before HTML escaping."""
    return clean(value, lines=True) if isinstance(value, str) and not hasattr(value, "__html__") else value


@dataclass
class Console:
    """Serves the pages of one mesh."""

    mesh: Mesh
    access: Access
    looks: SharedLooks = field(default_factory=SharedLooks)
    #: The last overviews, oldest first.
    past: deque[Overview] = field(default_factory=lambda: deque(maxlen=OVERVIEW_HISTORY))
    #: Bulk actions in progress. Agents take them over if the console exits.
    _bulk_tasks: set[asyncio.Task[None]] = field(default_factory=set)
    #: The mesh's clock minus this process's monotonic clock.
    _clock_offset_ms: float = 0.0
    _reads: SharedReads | None = None

    @cached_property
    def templates(self) -> Environment:
        environment = Environment(
            loader=FileSystemLoader(Path(__file__).parent / "templates"),
            autoescape=True,
            undefined=StrictUndefined,
            finalize=_sanitize,
            extensions=[ExactFormText],
            trim_blocks=True,
            lstrip_blocks=True,
            auto_reload=False,
        )
        environment.filters |= {
            "ago": _ago,
            "brief": lambda value: truncated(json_text(redacted(value)), MAX_PREVIEW_CHARS),
            "cut": _cut,
            "decoded": sized_field,
            "exact": exact,
            "json": _json,
            "ms": ms_of,
            "part": lambda id: quote(str(id), safe="~:"),
            "redacted": redacted,
            "size": size_text,
            "span": duration,
            "stamp": lambda ms: iso(ms)[:19].replace("T", " ") + " UTC",
            "tokens": usage_text,
            "unwrapped": root_error,
        }
        environment.tests["large"] = lambda value: isinstance(value, LargeValue)
        environment.tests["matching"] = lambda text, pattern: bool(re.fullmatch(pattern, text, re.ASCII))
        environment.filters["agent_version"] = version_of
        environment.filters["run_path"] = run_path
        environment.globals["command_line"] = command_line
        environment.globals["version"] = streammesh.__version__
        environment.globals["ui"] = environment.get_template("parts.html").module
        return environment

    async def read(self, key: Hashable, read: Callable[[], Awaitable[T]], seconds: float = 1.0) -> T:
        """Return the result of `read`, cached for all open pages. See `SharedLooks.get`."""
        return await self.looks.get(key, read, seconds)

    async def overview(self) -> Overview:
        """Return the mesh overview, cached for one second."""
        return await self.read("overview", self._read_overview)

    async def _read_overview(self) -> Overview:
        overview = await self.mesh.status.overview(CAPABILITIES)
        if self.past and overview.now_ms - self.past[-1].now_ms > 60_000:
            self.past.clear()
        # A cached reply can be older than the sample that `with_rates` took.
        if not self.past or not 0 <= self.past[-1].now_ms - overview.now_ms < 5000:
            self.past.append(overview)
        self._clock_offset_ms = overview.now_ms - time.monotonic() * 1000
        return overview

    async def with_rates(self) -> Overview:
        """Like `overview`, but take a second sample if `past` has too few for rates."""

        async def sample() -> None:
            await asyncio.sleep(FIRST_RATE_WINDOW_S)
            SHARED.set(None)
            await self._read_overview()

        overview = await self.overview()
        if len(self.past) < 2:
            await self.read("second sample", sample)
        return overview

    @property
    def now(self) -> float:
        """The mesh's time in ms, extrapolated from the last overview."""
        return time.monotonic() * 1000 + self._clock_offset_ms

    async def questions(self) -> int:
        return await self.read("questions", self.mesh.inbox.count)

    async def run_counts(self) -> list[WorkflowCounts]:
        """Count the runs of each workflow version."""
        return await self.read("run counts", self.mesh.runlist.by_workflow)

    @contextmanager
    def shared_reads(self) -> Iterator[None]:
        """Batch the Redis reads in this context and share them between pages. See `store.shared_reads`."""
        if self._reads is None:
            self._reads = SharedReads(lambda reads: self.mesh.store.read_together(reads))
        reset_token = SHARED.set(self._reads)
        # Every page needs these. Starting them now batches them with the page's first read.
        self.looks.begin("overview", self._read_overview, 1.0)
        self.looks.begin("questions", self.mesh.inbox.count, 1.0)
        self.looks.begin("run counts", self.mesh.runlist.by_workflow, 1.0)
        try:
            yield
        finally:
            SHARED.reset(reset_token)

    def carry_out(self, act: str) -> None:
        """Run a bulk action to completion in the background."""

        async def run() -> None:
            with suppress(MeshError):
                async for _ in self.mesh.bulk.carry_out(act):
                    pass

        task = asyncio.create_task(run())
        self._bulk_tasks.add(task)
        task.add_done_callback(self._bulk_tasks.discard)

    async def close(self) -> None:
        """Cancel pending reads and bulk actions. Call this before closing the mesh."""
        for task in list(self._bulk_tasks):
            task.cancel()
        await asyncio.gather(*self._bulk_tasks, return_exceptions=True)
        await self.looks.close()

    async def page(
        self,
        request: Request,
        template: str,
        *,
        title: str,
        command: str = "",
        acting: str = "",
        redis: Sequence[str] = (),
        status: int = 200,
        **data: Any,
    ) -> Response:
        """Render `template` with `data` inside the console layout. Raises `MeshError` if Redis is unavailable.

        The footer shows equivalent commands. `command` and `acting` are a query and an action from `command_line`,
        and `redis` holds the arguments for `redis-cli`.
        """
        overview, questions, runs = await asyncio.gather(self.overview(), self.questions(), self.run_counts())
        cli = redis_cli(self.mesh.url)
        who = current_user(request)
        text = self.templates.get_template(template).render(
            base=base_of(request),
            path=request.scope["path"].removeprefix(base_of(request)) or "/",
            mesh=self.mesh.namespace,
            title=title,
            now=self.now,
            waiting={
                "/inbox": questions,
                "/failed": sum(counts.failed for counts in runs),
                "/dead": sum(status.dead for status in overview.capabilities),
            },
            who=who,
            csrf_token=hidden_fields(request),
            posted=request.method == "POST",
            read_only=self.access.read_only or is_viewer(request),
            can_log_out=self.access.identify is None,
            done=DONE.get(request.query_params.get("done", ""), ""),
            command=pasteable(command),
            acting=pasteable(acting),
            redis_url=without_password(self.mesh.url),
            redis=pasteable(f"{cli} {shlex.join(redis)}") if cli and redis else "",
            auth=redis_auth(self.mesh.url),
            **data,
        )
        return HTMLResponse(text, status)

    def bare_page(self, request: Request, template: str, status: int = 200, **data: Any) -> Response:
        """Render `template` without the console layout and without reading from Redis."""
        text = self.templates.get_template(template).render(base=base_of(request), mesh=self.mesh.namespace, **data)
        return HTMLResponse(text, status)

    def forget(self) -> None:
        """Invalidate all cached reads after a change."""
        self.looks.forget()
        if self._reads is not None:
            self._reads.forget()

    def done(self, request: Request, what: str, path: str | None = None, query: str = "") -> Response:
        """Redirect after an action. `what` is the key of the message in `DONE`, or empty for no message."""
        self.forget()
        to = base_of(request) + path if path is not None else request.url.path
        query = "&".join(filter(None, [query, what and f"done={quote(what)}"]))
        return RedirectResponse(quote(to, safe="/~:") + (query and f"?{query}"), 303)

    def by(self, request: Request) -> str:
        """Return the actor name that records, journals and events store for this request."""
        return f"{current_user(request)} via web"


def action_of(request: Request, *supported: str) -> str:
    """Return the action of the submitted form. Raises `InvalidPayload` unless it is ``supported``."""
    action = dict(form_of(request)).get("act")
    if action is None or action not in supported:
        raise unknown_action(action)
    return action


def unknown_action(action: str | None) -> MeshError:
    return InvalidPayload(f"{action!r:.40} is not an action of this page")


def run_path(head: RunRecord) -> str:
    """Return the path of the page that shows a run or one of its earlier generations."""
    section = f"generations/{head.fields.get('generation')}" if is_generation(head.fields) else "runs"
    return f"/{section}/{quote(head.id, safe='~:')}"


def ms_of(value: Any) -> float | None:
    """Convert a datetime, ISO string or number to Unix time in ms. Return None for anything else."""
    if isinstance(value, datetime):
        return value.timestamp() * 1000
    try:
        return float(value)
    except (TypeError, ValueError):
        return epoch_ms(value)


def _ago(ms: float, now: float) -> str:
    return f"{duration((now - ms) / 1000)} ago" if now >= ms else f"in {duration((ms - now) / 1000)}"


def _json(value: Any, indent: int | None = 2, most: int = MAX_VALUE_CHARS) -> str:
    """Format a value as JSON, redacted and truncated."""
    return _cut(json_text(redacted(value), indent=indent), most)


def _cut(text: str, most: int) -> str:
    return text if len(text) <= most else f"{text[:most]}… ({len(text)} characters)"
