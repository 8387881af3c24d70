"""Opening, bidding in, advancing and reading auctions.

Bidding closes when every invited agent has answered, or after ``window`` seconds. The best bidder reserves a slot and
confirms the award, and the work runs there as a task. If that agent declines or dies, the next best bidder is asked.

Each decision is one atomic script that any agent can run, so an auction survives a crash of the client that opened it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import copy_context
from dataclasses import replace
from datetime import timedelta
from typing import Any

from streammesh.auctions.bid import LONGEST_ID, OPTIONS, Bid, BidderAnswer, Refusal, Scorer, terms_of, waiting_terms
from streammesh.auctions.record import AuctionRecord, bidder_of
from streammesh.errors import (
    AuctionError,
    AuctionNotFound,
    ConfigError,
    InvalidPayload,
    MeshError,
    PayloadConflict,
    UnknownAgent,
)
from streammesh.registry.agent_info import AgentInfo
from streammesh.registry.registry import Registry
from streammesh.runtime.guarded_call import Raised, on_loop
from streammesh.runtime.protected_tasks import background_task
from streammesh.serialization import codec
from streammesh.store.lenient_replies import entries_of, fields_of, number
from streammesh.store.pending_write import PendingWrite
from streammesh.store.reply_listener import Replies
from streammesh.store.reply_waits import Answer
from streammesh.store.store import Store
from streammesh.tasks.queue import Tasks
from streammesh.text.printable import logger
from streammesh.wire.durability import PRIMARY
from streammesh.wire.error_text import exc_info, reason_text
from streammesh.wire.inheritance import CALL
from streammesh.wire.keys import Keys
from streammesh.wire.lineage import inherited, lineage
from streammesh.wire.names import check_id, known_id, new_id
from streammesh.wire.option_checks import several
from streammesh.wire.passed_headers import with_inherited_fields
from streammesh.wire.runaway_limits import refusal

_log = logger("streammesh.auctions")


class Auction:
    """A handle to an auction, identified by its ID. ``created`` is False if the auction already existed."""

    __slots__ = ("_auctions", "created", "id")

    def __init__(self, auctions: Auctions, id: str, created: bool) -> None:
        self._auctions = auctions
        self.id = id
        self.created = created

    async def result(self, timeout: float | timedelta | None = None) -> Any:
        """Wait for the auctioned task to finish and return its result.

        Raises `NoBids`, `AuctionFailed`, `AuctionCancelled`, `AuctionExpired` or `AuctionNotFound`. Raises
        `ResultTimeout` after ``timeout`` seconds.
        """
        return await self._auctions.result(self.id, timeout)

    async def record(self) -> AuctionRecord:
        """Return the auction's record, including its bids. Raises `AuctionNotFound`."""
        return await self._auctions.record(self.id)

    async def audit(self) -> list[dict[str, str]]:
        """Return the auction's events, oldest first. Each event has a type and a time."""
        return await self._auctions.audit(self.id)

    async def cancel(self, *, by: str = "client") -> str:
        """Cancel the auction.

        Returns 'ok' if no agent had started the task, 'running <agent>' if that agent was asked to stop, or
        'closed <state>' if the auction had already ended.
        """
        return await self._auctions.cancel(self.id, by=by)

    def __repr__(self) -> str:
        return f"Auction({self.id!r})"


class Auctions:
    """The auctions of one mesh."""

    #: The keyword arguments of `open`.
    options = OPTIONS

    def __init__(self, store: Store, keys: Keys, replies: Replies, tasks: Tasks, registry: Registry) -> None:
        self._store = store
        self._keys = keys
        self._replies = replies
        self._tasks = tasks
        self._registry = registry
        self._scoring: set[asyncio.Task[None]] = set()

    def _prefix(self, id: str) -> list[str]:
        return [self._keys.prefix(self._keys.shard_of(id))]

    # -- Client operations

    async def eligible(self, capability: str, bidders: Iterable[str] | None = None) -> list[str]:
        """Return the IDs of the ready agents that offer the capability.

        ``bidders`` restricts the result to these IDs or names. Raises `UnknownAgent` if one of them does not match an
        eligible agent.
        """
        candidates = [agent for agent in await self._registry.agents() if _is_eligible(agent, capability)]
        if bidders is None:
            return sorted(agent.id for agent in candidates)
        chosen: set[str] = set()
        for wanted in several(bidders, "bidders"):
            found = {agent.id for agent in candidates if wanted in (agent.id, agent.name)}
            if not found:
                raise UnknownAgent(f"no live agent with the id or name {wanted!r} offers {capability!r}")
            chosen |= found
        return sorted(chosen)

    async def open(
        self,
        capability: str,
        payload: Mapping[str, Any],
        *,
        bidders: Iterable[str] | None = None,
        score: Mapping[str, float] | Scorer | None = None,
        fallback: str | None = None,
        id: str | None = None,
        trace: Mapping[str, str] = {},
        **rules: Any,
    ) -> Auction:
        """Open an auction among the currently eligible agents. The call is atomic, and safe to repeat with an ``id``.

        - ``bidders``: agent IDs or names. The default is every agent that offers the capability.
        - ``window``: seconds to wait for bids.
        - ``confirm``: seconds that a winner has to confirm.
        - ``score``: weights for eta, cost, quality, free and history, or a function that returns a score for each bid.
        - ``min_score``: the lowest score that can win.
        - ``fallback``: if no bid wins, "queue" enqueues the task normally, "wait" keeps it for the ``bidders``, and
          "none" makes the result raise `NoBids`. The default is "wait" with ``bidders``, and otherwise "queue".
        - ``deadline``: seconds until the task expires.
        - ``trace``: the record fields with the trace context.
        - ``keywords``: see `wire.keyword_options`.

        Raises `UnknownAgent`, `ConfigError`, or `PayloadConflict` if the ID exists with another capability or payload.
        """
        id = check_id(id, "auction id") if id is not None else new_id()
        if len(id) > LONGEST_ID:
            raise ConfigError(f"auction id {id!r} is too long: it has {len(id)} characters; the limit is {LONGEST_ID}")
        terms = terms_of(capability, payload, score=score, fallback=fallback, **rules)
        bidders = None if bidders is None else list(several(bidders, "bidders"))
        parent = inherited(CALL)
        terms |= with_inherited_fields(parent.headers if parent else {}, {**waiting_terms(fallback, bidders), **trace})
        if parent is not None:
            terms |= parent.terms() | {"bounds": self._tasks.boundaries.for_task()}
        on_reply: Callable[[Answer], None] | None = None
        if callable(score):
            terms["scorer"] = self._replies.client
            on_reply = self._scorer(id, score)
            self._replies.watch(f"auction {id}", on_reply)
        flat = [item for pair in terms.items() for item in pair]
        status: str = await self._store.run(
            "auction_open", self._prefix(id), [id, len(terms), *flat, *await self.eligible(capability, bidders)]
        )
        if status != "ok" and on_reply is not None:
            self._replies.unwatch(f"auction {id}", on_reply)
        if status.startswith("refused"):
            raise refusal(status, f"auction {id}", lineage.get())
        if status.startswith("conflict"):
            raise PayloadConflict(
                f"auction {id} already exists (state: {status.partition(' ')[2]}) with a different capability or "
                "payload; use another id"
            )
        return Auction(self, id, status == "ok")

    async def result(self, id: str, timeout: float | timedelta | None = None) -> Any:
        """Wait for the result, advancing the auction in the meantime. See `Auction.result`."""
        driver = background_task(self._drive(id))
        try:
            return await self._tasks.results.result(f"auction {known_id(id, 'auction id')}", timeout)
        finally:
            driver.cancel()

    async def _drive(self, id: str) -> None:
        while True:
            try:
                wait_s = await self.tend(id)
            except MeshError:
                wait_s = 1.0
            if wait_s is None:
                return
            await asyncio.sleep(wait_s + 0.002)

    async def record(self, id: str) -> AuctionRecord:
        """Return the auction's record with its bids, best first. Raises `AuctionNotFound`."""
        key = self._keys.auction(known_id(id, "auction id"))
        flat, bids = await self._store.commands([("HGETALL", key), ("HGETALL", self._keys.bids(id))])
        if not flat:
            raise AuctionNotFound(
                f"there is no auction {id}: it was never opened in this mesh, or its record has expired", id=id
            )
        if isinstance(flat, Exception):
            raise AuctionError(
                f"auction {id} cannot be read: the Redis key {key} has the wrong type; inspect the key, then delete it",
                id=id,
            )
        fields = fields_of(flat)
        scores = codec.decode(fields["scores"]) if "scores" in fields else {}
        answers = [bidder_of(agent, codec.decode(encoded), scores) for agent, encoded in fields_of(bids).items()]
        ranks = {agent: rank for rank, agent in enumerate(fields.get("ranking", "").split())}
        answers.sort(key=lambda answer: (ranks.get(answer.agent, len(ranks)), answer.kind, answer.agent))
        return AuctionRecord(id, fields, tuple(answers))

    async def audit(self, id: str) -> list[dict[str, str]]:
        """Return the auction's events, oldest first."""
        entries = await self._store.command("XRANGE", self._keys.auction_audit(known_id(id, "auction id")), "-", "+")
        return [fields for _, fields in entries_of(entries)]

    async def cancel(self, id: str, *, by: str = "client") -> str:
        """Cancel an auction like `Auction.cancel`. Returns 'missing' for an unknown ID."""
        status = str(await self._store.run("auction_cancel", self._prefix(id), [known_id(id, "auction id"), by]))
        if status.startswith("running "):
            await self._tasks._notify_cancelled(f"{id}/work", status.partition(" ")[2], by)
        return status

    async def unfinished(self, limit: int = 1000) -> list[AuctionRecord]:
        """Return the auctions that have not ended, oldest first and without their bids."""
        found: list[tuple[float, AuctionRecord]] = []
        for shard in range(self._keys.shards):
            prefix = self._keys.prefix(shard)
            index = ("ZRANGE", f"{prefix}auctions", 0, limit - 1, "WITHSCORES")
            flat, replies = await self._store.each(index, ("HGETALL", f"{prefix}auction:*"))
            for (id, at), (fields,) in zip(fields_of(flat).items(), replies, strict=True):
                if fields:
                    decoded = {"state": "unreadable"} if isinstance(fields, Exception) else fields_of(fields)
                    found.append((number(at), AuctionRecord(id, decoded)))
        return [record for _, record in sorted(found, key=lambda item: item[0])[:limit]]

    # -- Custom scorers

    def _scorer(self, id: str, score: Scorer) -> Callable[[Answer], None]:
        # The reply listener has the context of the client's first caller.
        context = copy_context()

        def on_reply(answer: Answer) -> None:
            if answer.state == "nudge deciding":
                task = context.run(background_task, self._score(id, score))
                self._scoring.add(task)
                task.add_done_callback(self._scoring.discard)
            else:
                self._replies.unwatch(f"auction {id}", on_reply)

        return on_reply

    async def _score(self, id: str, score: Scorer) -> None:
        """Rank the bids with a custom scorer. If it fails, the default weights apply after the ``confirm`` timeout."""
        try:
            record = await self.record(id)
            bids = [answer for answer in record.bids if answer.kind == "bid"]
            scores = await on_loop(_call_scorer, score, await self._with_history(record, bids))
            if len(scores) != len(bids):
                raise InvalidPayload(
                    f"the scorer returned {len(scores)} scores for {len(bids)} bids; return one score for each bid"
                )
            flat = [item for bid, value in zip(bids, scores, strict=True) for item in (bid.agent, repr(float(value)))]
            status = await self._store.run("auction_score_bids", self._prefix(id), [id, *flat])
            if status == "invalid":
                raise InvalidPayload(
                    f"the scorer returned a score that is not a valid number: {list(scores)}; return a number from "
                    "-10**12 to 10**12 for each bid"
                )
        except (asyncio.CancelledError, GeneratorExit):
            raise
        except BaseException as error:
            cause = error.error if isinstance(error, Raised) else None
            _log.warning(
                "auction %s: the scorer failed; using the default weights: %s", id, error, exc_info=exc_info(cause)
            )

    async def _with_history(self, record: AuctionRecord, bids: Sequence[BidderAnswer]) -> list[BidderAnswer]:
        key = f"{self._prefix(record.id)[0]}history:{record.capability}"
        clock, *histories = await self._store.commands(
            [("TIME",), *(("HGET", key, bid.agent.rpartition(".")[0]) for bid in bids)]
        )
        found = []
        for bid, text in zip(bids, histories, strict=True):
            successes, total, updated_ms = (float(part) for part in (text or "0 0 0").split())
            # Past results have a half-life of one hour, matching the Lua scripts.
            weight = 0.5 ** (max(0.0, int(clock[0]) - updated_ms / 1000) / 3600)
            found.append(replace(bid, history=(successes * weight + 1) / (total * weight + 1)))
        return found

    # -- Agent operations

    async def bid(self, id: str, bidder: str, answer: Bid | Refusal, free: int) -> tuple[str, float | None]:
        """Submit a bid or refusal for an agent with ``free`` slots.

        Returns the status (ok, late, foreign, invalid or missing) and the seconds until `tend` is due, or None.
        """
        args: list[Any] = [id, bidder]
        if isinstance(answer, Bid):
            args += ("bid", _number(answer.eta), _number(answer.cost), _number(answer.quality), free, "")
        else:
            args += ("refusal", "", "", "", free, reason_text(answer.reason).encode()[:500].decode(errors="ignore"))
        status, wait = await self._store.run("auction_bid", self._prefix(id), args)
        return str(status), _seconds(wait)

    async def confirm(self, id: str, agent: str, award: int, *, reserved: bool) -> list[Any]:
        """Confirm or decline an award, and return the reply of `auction_confirm`."""
        action = "confirm" if reserved else "decline"
        level = None
        while True:
            try:
                return list(
                    await self._store.run(
                        "auction_confirm", self._prefix(id), [id, agent, award, action], durability=level
                    )
                )
            except PendingWrite as pending:
                # Ask again afterwards, because a heartbeat may have handed the task back.
                level = PRIMARY if await pending.wait() else None

    async def tend(self, id: str, dead: Iterable[str] = ()) -> float | None:
        """Advance an auction if its next step is due. Return the seconds until the next check, or None if done."""
        await self._store.notice_pause(self._prefix(id)[0])
        return _seconds(await self._store.run("auction_tend", self._prefix(id), [id, *dead]))

    async def tend_all(self, dead: Iterable[str]) -> float | None:
        """Report dead agents to every unfinished auction. Return the seconds until the next check, or None."""
        waits = [
            _seconds(await self._store.run("auction_tend", [self._keys.prefix(shard)], ["", *dead]))
            for shard in range(self._keys.shards)
        ]
        return min((wait for wait in waits if wait is not None), default=None)


async def _call_scorer(score: Scorer, bids: Sequence[BidderAnswer]) -> Sequence[float]:
    returned = score(bids)
    scores: object = await returned if inspect.isawaitable(returned) else returned
    if not isinstance(scores, Iterable) or isinstance(scores, Mapping):
        raise TypeError(f"the scorer returned a {type(scores).__name__}; return a list with one score for each bid")
    return list(scores)


def _is_eligible(agent: AgentInfo, capability: str) -> bool:
    return agent.state == "ready" and capability in agent.capabilities


def _number(value: float | None) -> str:
    return "" if value is None else repr(value)


def _seconds(wait: Any) -> float | None:
    return None if wait in ("", b"") else int(wait) / 1000
