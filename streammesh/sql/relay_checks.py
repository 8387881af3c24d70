"""Before it sends rows, a relay answers requests, looks for lost writes, and ends the waits of signals."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.errors import MeshError
from streammesh.inspection.outbox_reports import Rewind, note_loss, note_rewind
from streammesh.inspection.outbox_requests import RECOVER_S, Request, answer, open_requests
from streammesh.sql import lost_rows, waiting_signals
from streammesh.sql.chain import Chain
from streammesh.sql.erased_rows import erase_rows
from streammesh.sql.relay_connection import Transaction, asking_redis
from streammesh.sql.sent_rows import Loss, SentRows
from streammesh.sql.statements import Statements
from streammesh.sql_drivers.database_errors import describe, is_disconnect
from streammesh.text.commands import command_line
from streammesh.text.printable import logger
from streammesh.wire.sent_rows import target_digest

_log = logger("streammesh.sql")

CHECK_S = 1.0
REDIS_S = 5.0
#: The checks become rarer, so that a relay makes no more reads than this for shards, and for the runs that signals
#: wait for.
SHARDS_PER_CHECK, RUNS_PER_CHECK = 4, 500


class RelayChecks:
    """Runs in the relay's transaction, under its lock."""

    def __init__(self, mesh: Mesh, statements: Statements, sent: SentRows, name: str) -> None:
        self._mesh, self._sql, self._sent, self._name = mesh, statements, sent, name
        self.interval = CHECK_S * min(5, max(1, mesh.keys.shards / SHARDS_PER_CHECK))
        self._check_at = self._waits_at = 0.0
        #: Whether ``streammesh_sent`` is in use, and whether the last check has found that Redis has all its rows.
        self.keeps = self.complete = False
        #: The request in progress. If it fails, it gets the error as its answer, so that it does not block the rows.
        self._request: Request | None = None
        self._after_commit: list[Callable[[], Awaitable[None]]] = []

    @property
    def due(self) -> bool:
        """Whether the checks must run even if there are no rows."""
        return time.monotonic() >= self._check_at

    def expire(self) -> None:
        """Make all checks due."""
        self._check_at = self._waits_at = 0.0

    async def run(self, tx: Transaction, last: int, *, due: bool, may_advance: bool) -> tuple[Chain | None, bool]:
        """Return the chain for a batch that ends at the row ``last``, and whether the outbox has changed instead.

        After a change, the caller must commit before it sends anything.
        """
        self.complete, self._after_commit = False, []
        if due:
            # Set first, so that a call of `expire` during the check causes another one.
            self._check_at = time.monotonic() + self.interval
            self.keeps = bool(await self._sent.is_usable(tx))
        chain = await self._sent.open_chain(tx, REDIS_S) if self.keeps else None
        if chain and 0 < chain.newest < chain.recorded:
            await self._report_rewind(tx, chain)
        losses = await self._sent.take_losses(tx, chain) if chain else []
        self._after_commit += [partial(self._announce, loss) for loss in losses if loss.rows]
        if losses:
            # An erasure that waits must come before the rows that have returned.
            self.expire()
            return chain, True
        self.complete = True
        if not due:
            return chain, False
        if await self._take_request(tx, chain):
            self.expire()
            return chain, True
        if chain and may_advance:
            await self._sent.heartbeat(tx, chain, REDIS_S)
        return chain, time.monotonic() >= self._waits_at and await self._end_waits(tx, chain, last)

    async def _report_rewind(self, tx: Transaction, chain: Chain) -> None:
        # On SQLite, another relay may have committed since the table was read.
        if (await self._sent.names(tx)).newest >= chain.recorded:
            return
        rewind = Rewind(chain.newest / 1e6, chain.recorded / 1e6)
        _log.error("outbox=%s %s; run streammesh doctor", self._name, rewind)
        async with asking_redis(REDIS_S):
            await note_rewind(self._mesh, self._name, rewind)
        await self._sent.pin(tx, chain)

    async def finish(self, tx: Transaction, chain: Chain) -> None:
        """Let Redis know the table's newest position once it is committed. A restored database then lacks it."""
        newest = chain.newest if chain.linked == chain.found else (await self._sent.names(tx)).newest
        if newest > chain.recorded:
            key = self._mesh.keys.outbox_recorded(chain.id)
            self._after_commit.append(partial(self._mesh.store.command, "SET", key, newest))

    async def committed(self) -> None:
        """Tell Redis and the log about what the transaction has changed."""
        actions, self._after_commit = self._after_commit, []
        for action in actions:
            async with asking_redis(REDIS_S):
                await action()

    async def failed(self, error: Exception) -> None:
        """Start afresh after a failed transaction."""
        request, self._request, self._after_commit, self.complete = self._request, None, [], False
        self.expire()
        if request is not None and not is_disconnect(error):
            with suppress(MeshError):
                async with asking_redis(REDIS_S):
                    await answer(self._mesh.store, self._mesh.keys, request, {"error": describe(error)})

    async def _announce(self, loss: Loss) -> None:
        where = f"Redis shard {loss.shard}" if self._mesh.keys.shards > 1 else "Redis"
        text = f"{where} {loss.how}, and {'lacks' if loss.doubt else 'has lost'} {loss.rows} sent row"
        text += "s" * (loss.rows != 1)
        if not loss.doubt:
            _log.warning("outbox=%s %s; the relay sends them again", self._name, text)
        else:
            advice = f"{loss.doubt}, so decide with: {command_line('outbox recover --dry-run', self._name)}"
            _log.error("outbox=%s %s; %s", self._name, text, advice)
        await note_loss(self._mesh, self._name, loss.rows, text, resent=not loss.doubt)

    async def _take_request(self, tx: Transaction, chain: Chain | None) -> bool:
        """Carry out the oldest request, and return whether there was one."""
        async with asking_redis(REDIS_S):
            requests = await open_requests(self._mesh.store, self._mesh.keys, self._name)
        if not requests:
            return False
        request = self._request = requests[0]
        if chain:
            await self._sent.pin(tx, chain)
        result = await self._carry_out(tx, chain, request)
        self._request = None
        self._after_commit.append(partial(answer, self._mesh.store, self._mesh.keys, request, result))
        return True

    async def _carry_out(self, tx: Transaction, chain: Chain | None, request: Request) -> dict[str, Any]:
        action = request.fields.get("action")
        if action == "erase":
            if chain is None and await self._sent.is_usable(tx) is False:
                await erase_rows(tx, self._sql, None, request.fields, request.age_s)
                return {"error": "the relay's database role may not use the table streammesh_sent"}
            return await erase_rows(tx, self._sql, chain, request.fields, request.age_s)
        if action not in lost_rows.ACTIONS:
            return {"error": "the relay does not know this request; upgrade streammesh on the agents"}
        if request.age_s > RECOVER_S:
            return {"error": "the request has expired"}
        if chain is None:
            return {"error": "the relay keeps no sent rows; streammesh doctor prints the SQL that adds their table"}
        found = await lost_rows.recover(tx, self._sql, chain, request.fields)
        if (verb := str(action).removesuffix(" some")) in ("resend", "dismiss"):
            _log.warning("outbox=%s an operator has chosen to %s %d lost rows", self._name, verb, found["rows"])
        return found

    async def _end_waits(self, tx: Transaction, chain: Chain | None, last: int) -> bool:
        """Release the signals that need not wait any longer, and return whether there were any."""
        errors = await waiting_signals.read_errors(tx, self._sql, last)
        if len(errors) > RUNS_PER_CHECK:
            self._waits_at = time.monotonic() + CHECK_S * len(errors) / RUNS_PER_CHECK
        if not errors:
            return False
        lost = await self._still_lost(tx, chain, waiting_signals.waits_in(errors)) if chain else set()
        ended = await waiting_signals.ended_waits(self._mesh, errors, lost, REDIS_S)
        await waiting_signals.end_waits(tx, self._sql, last, errors, ended)
        return bool(ended)

    async def _still_lost(self, tx: Transaction, chain: Chain, runs: Iterable[str]) -> set[str]:
        """Return the targets of the ``runs`` that have lost rows, unless a new run has taken the ID."""
        ids = {target_digest("run", run): run for run in runs}
        lost = await self._sent.lost_targets(tx, chain, ids)
        if not lost:
            return set()
        # A start that bypassed the outbox is noticed only here.
        new = await waiting_signals.started_since(self._mesh, {ids[one]: at for one, at in lost.items()}, REDIS_S)
        if replaced := {target for target in lost if ids[target] in new}:
            await tx.together(*self._sent.replace(chain, replaced))
        return lost.keys() - replaced
