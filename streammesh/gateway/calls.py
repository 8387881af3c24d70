"""The call layer under all protocols. It checks owners, input and quotas, and stores nothing itself."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager, suppress
from hashlib import sha256
from typing import Any

from streammesh import errors
from streammesh.client.mesh import Mesh
from streammesh.gateway import problems
from streammesh.gateway.call_labels import CallLabels, trace_fields
from streammesh.gateway.call_record import CallRecord
from streammesh.gateway.callers import PLAIN_NAME, UNAUTHENTICATED, Caller, allows, request_of
from streammesh.gateway.catalog import Catalog, Exposed
from streammesh.gateway.offers import Offer
from streammesh.gateway.quotas import CallerQuotas
from streammesh.gateway.records import CallRecords
from streammesh.gateway.run_placement import placed, started_as
from streammesh.gateway.validation import validate
from streammesh.gateway.views import CallView, ChunksLost, view_of
from streammesh.gateway.webhooks import Delivery
from streammesh.inspection.paging import Page
from streammesh.runs.inbox import Question
from streammesh.runs.record import first_workflow
from streammesh.serialization import codec
from streammesh.tasks.result_stream import Chunk, Idle, Restarted
from streammesh.text.printable import logger
from streammesh.wire.gateway_calls import HUMAN_HEADER
from streammesh.wire.option_checks import seconds

#: How long a task may stay unfinished, unless a webhook started it. `Lineage.of` does not pass this on.
TASK_DEADLINE_S = 86400.0
#: Larger values are validated in a thread, so that they do not block other requests.
INLINE_VALIDATION_BYTES = 8192

StreamItem = Chunk | Restarted | ChunksLost | CallView | Idle
_log = logger("streammesh.gateway")


@contextmanager
def public_errors() -> Iterator[None]:
    """Replace the errors of the mesh, whose texts may name servers, people and commands."""
    try:
        yield
    except (errors.TaskNotFound, errors.RunNotFound):
        raise problems.UnknownCall from None
    except (errors.PayloadConflict, errors.RunConflict):
        raise problems.KeyConflict(
            "the idempotency key was already used for a different request; use a new key"
        ) from None
    except (errors.QuestionClosed, errors.QuestionNotFound):
        raise problems.NotAsked("the question is no longer open") from None
    except errors.HistoryFull:
        raise problems.NotAsked(
            "the call accepts no more signals, because its workflow has reached the limit for signals"
        ) from None
    except (errors.PayloadError, errors.InvalidName):
        raise problems.InvalidInput("a value or cursor in the request is invalid or too large") from None
    except errors.MeshError as error:
        _log.warning("a gateway request failed: %s", error)
        raise problems.Unavailable("the mesh is unavailable; retry with the same idempotency key") from None


def _digest(caller: Caller, key: str) -> str:
    # A space in a name must not let two callers reach the same ID. A plain name has no braces.
    name = caller.name if PLAIN_NAME.fullmatch(caller.name) else f"{{{caller.name.encode().hex()}}}"
    return sha256(f"{name} {key}".encode(errors="surrogatepass")).hexdigest()[:32]


def _may_read(caller: Caller, record: CallRecord) -> bool:
    """Return whether the credentials of the call's owner cover the call."""
    return caller is not UNAUTHENTICATED and (not request_of(caller).scoped or allows(caller, record.name))


async def _check(value: Any, schema: Mapping[str, Any], what: str) -> None:
    if len(codec.encode(value, limit=codec.MAX_VALUE_BYTES)) > INLINE_VALIDATION_BYTES:
        await asyncio.to_thread(validate, value, schema, what)
    else:
        validate(value, schema, what)


class Calls:
    """The operations of callers. Each method raises only `CallError`. Set ``stopping`` to end all waits."""

    def __init__(
        self,
        mesh: Mesh,
        expose: Iterable[str],
        *,
        max_calls: int = 1000,
        max_streams: int = 100,
        abandon_after: float = 86400.0,
        retention: float = 86400.0,
        labels: CallLabels | None = None,
        hooks: Collection[str] = (),
    ) -> None:
        self.mesh = mesh
        self.records = CallRecords(mesh)
        self.stopping = asyncio.Event()
        self._catalog = Catalog(mesh, [*([expose] if isinstance(expose, str) else expose), *hooks])
        self._quotas = CallerQuotas(self.records, max_calls, max_streams, abandon_after)
        self.retention = seconds(retention, "retention", least=1)
        self._labels = labels or CallLabels()
        self._hooks = hooks

    async def offers(self, caller: Caller) -> Sequence[Exposed]:
        """Return what the caller may start, sorted by name."""
        with public_errors():
            exposed = await self._catalog.exposed()
        # A webhook's handler trusts its input, so a wildcard must not bypass the signature.
        exposed = {name: offer for name, offer in exposed.items() if name not in self._hooks or name in caller.patterns}
        if caller is UNAUTHENTICATED:
            return [offer for offer in exposed.values() if offer.public]
        return [offer for name, offer in exposed.items() if allows(caller, name)]

    async def offer(self, caller: Caller, name: str) -> Exposed:
        for offer in await self.offers(caller):
            if offer.name == name:
                return offer
        raise problems.UnknownName("no capability or workflow of this name is exposed to you")

    def call_id(self, caller: Caller, offer: Exposed, key: str | None) -> str:
        """Return the ID of the call with this idempotency key, or a random ID for None."""
        prefix = "t-" if offer.kind == "capability" else "r-"
        return prefix + (secrets.token_hex(16) if key is None else _digest(caller, key))

    async def earlier_id(self, caller: Caller, name: str, key: str | None) -> str:
        """Return the ID of the call that has used an idempotency key. A run with limits may differ from `call_id`."""
        id = self.call_id(caller, await self.offer(caller, name), key)
        with public_errors():
            return (id.startswith("r-") and await started_as(self.mesh, id)) or id

    async def submit(
        self,
        caller: Caller,
        name: str,
        payload: Any,
        *,
        key: str | None = None,
        headers: Mapping[str, str] | None = None,
        trace: Mapping[str, Any] | None = None,
    ) -> CallView:
        """Start a call. A repeat with the same ``key`` returns the first call, even if the caller is over quota.

        ``trace`` is the trace context of the protocol's message, which overrides that of the HTTP request.
        """
        id, _ = await self._start(caller, name, payload, key, headers=headers, trace=trace)
        return await self.view(caller, id)

    async def deliver(self, sender: Caller, name: str, delivery: Delivery) -> str:
        """Start the call for a webhook's event, or retry the event's unhandled call. Return the call's ID."""
        try:
            id, created = await self._start(sender, name, {"event": delivery.event}, delivery.id, delivery=delivery)
        except problems.KeyConflict:
            # A redelivery may differ in details, such as Stripe's count of pending webhooks.
            id, created = await self.earlier_id(sender, name, delivery.id), False
            request_of(sender).notes.call = id
        with public_errors():
            try:
                if not created and await self.records.retry_unhandled(id, sender.name):
                    _log.info("webhook=%s call=%s is retried, because its event was resent", name, id)
            except errors.RunConflict as error:
                _log.warning("webhook=%s was resent, but its run is not retried: %s", name, error)
                raise problems.KeyConflict(
                    f"the event's run {id} has failed and cannot be retried safely; the gateway's log gives the reason"
                ) from None
        return id

    async def _start(
        self,
        caller: Caller,
        name: str,
        payload: Any,
        key: str | None,
        *,
        headers: Mapping[str, str] | None = None,
        trace: Mapping[str, Any] | None = None,
        delivery: Delivery | None = None,
    ) -> tuple[str, bool]:
        """Return the call's ID, and whether it is new.

        A ``delivery`` has no quota and no deadline, because its sender may never retry and never sees the outcome.
        """
        if caller is UNAUTHENTICATED:
            raise problems.UnknownName("starting a call requires authentication; send a token")
        exposed = await self.offer(caller, name)
        id, version = self.call_id(caller, exposed, key), exposed.version
        with public_errors():
            await _check(payload, exposed.accepted, "input")
            is_task, limit_key = exposed.kind == "capability", self._labels.key(caller, name, payload)
            if not is_task:
                custom_key = self._labels.has_key(name)
                id = await placed(self.mesh, id, limit_key, custom_key=custom_key, repeatable=key is not None)
            earlier = await self.records.read(id, caller.name) if key is not None else None
            if earlier is None and delivery is None:
                await self._quotas.check_call(caller)
            if earlier is not None and not is_task:
                # A retry must not conflict because a newer version was deployed in between.
                version = int(first_workflow((await self.mesh.run(id).head()).fields)[1])
            if exposed.human:
                headers = {**(headers or {}), HUMAN_HEADER: "true"}
            created = await self.records.submit(
                Offer("task" if is_task else "run", name, version),
                payload,
                id=id,
                owner=caller.name,
                headers={**self._labels.headers(caller, name, payload), **(headers or {})},
                key=limit_key,
                trace=trace_fields(caller, trace, tracing=self.mesh.spans is not None),
                retention=delivery.retention if delivery else self.retention,
                cause=delivery.cause if delivery else "",
                deadline=TASK_DEADLINE_S if is_task and delivery is None else None,
            )
        notes = request_of(caller).notes
        notes.call, notes.started = id, name if created else ""
        return id, created

    def _view_of(self, record: CallRecord) -> CallView:
        return view_of(record, human=any(map(self._catalog.is_human, record.asking)))

    async def _record(self, caller: Caller, id: str) -> CallRecord:
        with public_errors():
            record = await self.records.read(id, caller.name)
        if record is None or not _may_read(caller, record):
            raise problems.UnknownCall
        return record

    async def view(self, caller: Caller, id: str) -> CallView:
        return self._view_of(await self._record(caller, id))

    async def wait(
        self, caller: Caller, id: str, timeout: float | None, *, until: Callable[[CallView], bool] | None = None
    ) -> CallView:
        """Return the view once ``until`` holds (default: the call ends or asks), at the timeout, or at shutdown."""
        view = None
        if timeout != 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout), aclosing(self.changes(caller, id)) as views:
                    async for view in views:
                        if until(view) if until else view.state == "asking":
                            break
        return view or await self.view(caller, id)

    def changes(self, caller: Caller, id: str) -> AsyncGenerator[CallView]:
        """Yield the view now and after each change, until the call ends or the gateway stops."""
        return self._merged(self._views(caller, id))

    async def _views(self, caller: Caller, id: str) -> AsyncGenerator[CallView]:
        with public_errors():
            async with aclosing(self.records.watch(id, caller.name)) as records:
                async for record in records:
                    if not _may_read(caller, record):
                        break
                    yield self._view_of(record)
                    if record.final:
                        return
        raise problems.UnknownCall

    async def _merged(self, *sources: AsyncGenerator[Any]) -> AsyncGenerator[Any]:
        """Yield the items of all sources as they arrive, until all are exhausted or the gateway stops."""
        stop = asyncio.create_task(self.stopping.wait())
        pending: dict[asyncio.Future[Any], AsyncGenerator[Any]] = {
            asyncio.ensure_future(anext(source, None)): source for source in sources
        }
        try:
            while pending and not stop.done():
                await asyncio.wait([stop, *pending], return_when=asyncio.FIRST_COMPLETED)
                for step in [step for step in pending if step.done()]:
                    source = pending.pop(step)
                    if (item := step.result()) is not None:
                        pending[asyncio.ensure_future(anext(source, None))] = source
                        yield item
        finally:
            for unfinished in (stop, *pending):
                unfinished.cancel()
            await asyncio.gather(stop, *pending, return_exceptions=True)
            for source in sources:
                await source.aclose()

    async def stream(
        self, caller: Caller, id: str, after: str = "", *, follow: bool = True, idle: float | None = None
    ) -> AsyncGenerator[StreamItem]:
        """Yield a view, then the chunks after the cursor and the changed views. The final view follows all chunks.

        Without ``follow``, yield only the chunks so far.
        """
        first = last = await self.view(caller, id)
        chunks = self._chunks(id, after, idle, follow)
        if not follow:
            async for chunk in chunks:
                yield chunk
            return
        if after:
            # Report an invalid cursor before the response starts.
            async with aclosing(self._chunks(id, after, None, False)) as probe:
                await anext(probe, None)
        with self._quotas.stream(caller):
            yield first
            async with aclosing(self._merged(chunks, self._views(caller, id))) as items:
                async for item in items:
                    if isinstance(item, CallView):
                        last, unchanged = item, item == last
                        if unchanged or item.final:
                            continue
                    yield item
            if last.final and not self.stopping.is_set():
                yield last

    async def _chunks(self, id: str, after: str, idle: float | None, follow: bool) -> AsyncGenerator[StreamItem]:
        with public_errors():
            while True:
                source: Any = self.records.stream(id, after, idle=idle, follow=follow)
                try:
                    async with aclosing(source):
                        async for item in source:
                            yield item
                    return
                except errors.StreamGap as gap:
                    after = gap.cursor
                yield ChunksLost(after)

    async def _question(self, caller: Caller, id: str, key: str) -> Question:
        questions = (await self._record(caller, id)).questions
        if key not in questions:
            raise problems.NotAsked(
                "the call has no open question with this key; read the call to get the keys of its open questions"
            )
        return questions[key]

    async def answer(self, caller: Caller, id: str, key: str, value: Any, *, via: str = "http") -> None:
        """Answer a question to the caller. An invalid answer leaves the question open."""
        question = await self._question(caller, id, key)
        with public_errors():
            await _check(value, {"enum": [*question.options]} if question.options else question.accepts or {}, "answer")
            await self.mesh.inbox.answer(question, value, by=caller.name, via=via)

    async def decline(self, caller: Caller, id: str, key: str, *, via: str = "http") -> None:
        """Decline a question, which raises `Declined` in the run."""
        question = await self._question(caller, id, key)
        with public_errors():
            await self.mesh.inbox.decline(question, by=caller.name, via=via)

    async def cancel(self, caller: Caller, id: str) -> CallView:
        """Request cancellation. A running call may still be working in the returned view."""
        if not (await self._record(caller, id)).final:
            with public_errors():
                await self.records.cancel(id, caller.name)
        return await self.view(caller, id)

    async def signal(self, caller: Caller, id: str, name: str, value: Any, *, key: str = "") -> None:
        """Send a signal to a run. The adapter decides which names a caller may send."""
        record = await self._record(caller, id)
        with public_errors():
            once = key and _digest(caller, key)
            if record.kind != "run" or await self.mesh.run(id).signal(name, value, id=once) == "closed":
                raise problems.NotAsked("this call cannot receive signals, because it has ended or is not a workflow")

    async def list(self, caller: Caller, **filters: Any) -> Page[CallView]:
        """List the caller's calls, newest first, without results. ``filters`` are those of `CallRecords.page`."""
        if caller is UNAUTHENTICATED:
            return Page()
        with public_errors():
            page = await self.records.page(caller.name, **filters)
        return Page((self._view_of(record) for record in page if _may_read(caller, record)), page.cursor)
