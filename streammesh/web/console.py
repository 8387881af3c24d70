"""One console: its mesh, its rules, and the way from data to a page.

Everything in a mesh is text of strangers. It reaches a page only through the templates, which escape it, and show each
control character and direction mark by its code.
"""

from __future__ import annotations

import asyncio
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
from streammesh.errors import InvalidPayload, MeshError, PayloadError
from streammesh.inspection.overview import Overview
from streammesh.inspection.redis_cli_call import redis_auth, redis_cli
from streammesh.serialization import codec
from streammesh.store.shared_reads import SHARED, SharedReads
from streammesh.web.access import Access
from streammesh.web.guard import base_of, only_looks, who_asks
from streammesh.web.redaction import redacted
from streammesh.web.shared_looks import SharedLooks
from streammesh.wire.printable import clean, json_text
from streammesh.wire.text_checks import truncated
from streammesh.wire.times import duration, iso

T = TypeVar("T")

#: Overviews that are kept for rates and the small chart: some minutes while somebody looks.
REMEMBERED = 150
#: The most records of a shard that one list looks at: a page is read again and again. Commands look at more.
LOOKED_AT = 300
#: The most capabilities of which a page has the numbers.
CAPABILITIES = 200
#: The most characters of a value on a page of one thing.
LONGEST_VALUE = 100_000
#: The same where it is one of many.
BRIEF = 160
#: Outcome of an act -> how its page tells it. Only these words travel in a URL, so that no link can make up a text.
DONE = {
    "answered": "Your answer is on record, and the run goes on.",
    "asked": "It was asked to stop: its agent stops it as soon as it can.",
    "cancelled": "Cancelled.",
    "changed": "Changed, for all agents at once.",
    "closed": "Nothing was changed: it had ended already.",
    "draining": "It finishes what it has begun, and leaves.",
    "duplicate": "Nothing was changed: this had been done before.",
    "missing": "Nothing was changed: it is gone.",
    "open": "Nothing was changed: it has not ended.",
    "partly": "Some of them could not be done: they are still here, or were taken away meanwhile.",
    "paused": "Paused.",
    "removed": "Removed.",
    "replayed": "Queued again, with a fresh budget of attempts.",
    "resumed": "It goes on.",
    "signalled": "The signal is in the run's journal.",
    "skipped": "Skipped: the next task of that key can begin.",
    "started": "Started.",
    "stopped": "Stopped: the rest stays as it is.",
    "terminated": "Ended at once.",
    "unchanged": "Nothing was changed: it was so before.",
    "unwanted": "Nothing was changed: this was a step of a run that has gone on or ended without it. "
    "`streammesh run fork` does the step again, in a new run.",
}


def _shown(value: Any) -> Any:
    """Every expression of every template goes through here, before it is escaped."""
    return clean(value, lines=True) if isinstance(value, str) and not hasattr(value, "__html__") else value


@dataclass
class Console:
    """Serves the pages of one mesh."""

    mesh: Mesh
    access: Access
    looks: SharedLooks = field(default_factory=SharedLooks)
    #: The last overviews, oldest first.
    past: deque[Overview] = field(default_factory=lambda: deque(maxlen=REMEMBERED))
    #: Bulk acts that this console carries out; agents go on with them where it ends before.
    _acts: set[asyncio.Task[None]] = field(default_factory=set)
    #: By how many ms the mesh's clock is ahead of this process's monotonic one.
    _ahead: float = 0.0
    _reads: SharedReads | None = None

    @cached_property
    def templates(self) -> Environment:
        made = Environment(
            loader=FileSystemLoader(Path(__file__).parent / "templates"),
            autoescape=True,
            undefined=StrictUndefined,
            finalize=_shown,
            trim_blocks=True,
            lstrip_blocks=True,
            auto_reload=False,
        )
        made.filters |= {
            "ago": _ago,
            "brief": lambda value: truncated(json_text(redacted(value)), BRIEF),
            "decoded": _decoded,
            "json": _json,
            "ms": ms_of,
            "part": lambda id: quote(str(id), safe="~:"),
            "span": duration,
            "stamp": lambda ms: iso(ms)[:19].replace("T", " ") + " UTC",
        }
        made.globals["version"] = streammesh.__version__
        made.globals["ui"] = made.get_template("parts.html").module
        return made

    # -- data

    async def read(self, key: Hashable, read: Callable[[], Awaitable[T]], seconds: float = 1.0) -> T:
        """The result of ``read``, shared by all pages that are open; see `SharedLooks.get`."""
        return await self.looks.get(key, read, seconds)

    async def overview(self) -> Overview:
        """The numbers of the mesh, at most a second old."""
        return await self.read("overview", self._look)

    async def _look(self) -> Overview:
        seen = await self.mesh.status.overview(CAPABILITIES)
        if self.past and seen.now_ms - self.past[-1].now_ms > 60_000:
            self.past.clear()
        self.past.append(seen)
        self._ahead = seen.now_ms - time.monotonic() * 1000
        return seen

    @property
    def now(self) -> float:
        """The mesh's clock, in ms, as it goes on since the last overview."""
        return time.monotonic() * 1000 + self._ahead

    async def questions(self) -> int:
        """How many questions wait for people."""
        return await self.read("questions", self.mesh.inbox.count)

    @contextmanager
    def shared_reads(self) -> Iterator[None]:
        """All that the body reads of the mesh is shared by the pages that are open: `store.shared_reads`."""
        if self._reads is None:
            self._reads = SharedReads(lambda reads: self.mesh.store.read_together(reads))
        before = SHARED.set(self._reads)
        # Each page needs them: they are read together with what it reads first.
        self.looks.begin("overview", self._look, 1.0)
        self.looks.begin("questions", self.mesh.inbox.count, 1.0)
        try:
            yield
        finally:
            SHARED.reset(before)

    def carry_out(self, act: str) -> None:
        """Do a bulk act to its end, while pages are served."""

        async def go() -> None:
            with suppress(MeshError):
                async for _ in self.mesh.bulk.carry_out(act):
                    pass

        going = asyncio.create_task(go())
        self._acts.add(going)
        going.add_done_callback(self._acts.discard)

    async def close(self) -> None:
        """End the reads and acts that go on: before the mesh is closed."""
        for going in list(self._acts):
            going.cancel()
        await asyncio.gather(*self._acts, return_exceptions=True)
        await self.looks.close()

    # -- pages

    async def page(
        self,
        request: Request,
        template: str,
        *,
        title: str,
        command: Sequence[str] = (),
        acting: Sequence[str] = (),
        redis: Sequence[str] = (),
        status: int = 200,
        **data: Any,
    ) -> Response:
        """A page from its template, which gets ``data``. ``command`` are the words of the same command of streammesh,
        ``acting`` those of one that acts, ``redis`` those of a like look by redis-cli. Raises MeshError where the
        server does not answer."""
        seen, questions = await asyncio.gather(self.overview(), self.questions())
        cli = redis_cli(self.mesh.url)
        who = who_asks(request)
        text = self.templates.get_template(template).render(
            base=base_of(request),
            path=request.scope["path"].removeprefix(base_of(request)) or "/",
            mesh=self.mesh.namespace,
            title=title,
            now=self.now,
            waiting={"/inbox": questions, "/dead": sum(one.dead for one in seen.capabilities)},
            who=who,
            word=self.access.word(request, who),
            read_only=self.access.read_only or only_looks(request),
            leaves=self.access.identify is None,
            done=DONE.get(request.query_params.get("done", ""), ""),
            command=shlex.join(["streammesh", *command]) if command else "",
            acting=shlex.join(["streammesh", *acting]) if acting else "",
            redis=f"{cli} {shlex.join(redis)}" if cli and redis else "",
            auth=redis_auth(self.mesh.url),
            **data,
        )
        return HTMLResponse(text, status)

    def bare_page(self, request: Request, template: str, status: int = 200, **data: Any) -> Response:
        """A page from its template, without the frame of the console; it needs no mesh."""
        text = self.templates.get_template(template).render(base=base_of(request), mesh=self.mesh.namespace, **data)
        return HTMLResponse(text, status)

    def forget(self) -> None:
        """Read everything anew: somebody has changed something."""
        self.looks.forget()
        if self._reads is not None:
            self._reads.forget()

    def done(self, request: Request, what: str, path: str | None = None) -> Response:
        """After an act: back to the page, which says ``what`` was done, a word of DONE, or '' where it shows that."""
        self.forget()
        to = base_of(request) + path if path is not None else request.url.path
        return RedirectResponse(quote(to, safe="/~:") + (f"?done={quote(what)}" if what else ""), 303)

    def by(self, request: Request) -> str:
        """Who does it, as records, journals and events tell it."""
        return f"{who_asks(request)} via web"


def unknown_act(verb: str | None) -> MeshError:
    """The error for a form that names no act of its page."""
    return InvalidPayload(f"{verb!r:.40} is no act of this page")


def _decoded(text: str) -> Any:
    """JSON in text as a value; other text as it is."""
    try:
        return codec.decode(text)
    except PayloadError:
        return text


def ms_of(value: Any) -> float | None:
    """ms since 1970 of a point in time: a datetime, ISO text, or ms; None for anything else."""
    if isinstance(value, datetime):
        return value.timestamp() * 1000
    try:
        return float(value)
    except (TypeError, ValueError):
        pass
    try:
        return datetime.fromisoformat(str(value)).timestamp() * 1000
    except (ValueError, OverflowError):
        return None


def _ago(ms: float, now: float) -> str:
    return f"{duration((now - ms) / 1000)} ago" if now >= ms else f"in {duration((ms - now) / 1000)}"


def _json(value: Any, indent: int | None = 2) -> str:
    """A value as JSON for people, without its secrets."""
    text = json_text(redacted(value), indent=indent)
    return text if len(text) <= LONGEST_VALUE else f"{text[:LONGEST_VALUE]}… ({len(text)} characters)"
