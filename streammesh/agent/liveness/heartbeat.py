"""The heartbeat: beats and renewals from a thread and a connection of their own.

A handler that keeps the event loop busy must not make a live agent look dead, so nothing here touches the loop except
to deliver the server's reply. A loop that stands still for `FROZEN` leases stops the beats: then the agent is as good
as dead, and its work should move.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from streammesh.agent.claiming.server_clock import ServerClock
from streammesh.agent.claiming.task_counts import CountedTasks
from streammesh.agent.claiming.upkeep_counters import Counters
from streammesh.agent.runs.local_steps import blocking_step
from streammesh.client.mesh import Mesh
from streammesh.errors import Forbidden, MeshError
from streammesh.registry.registry import Beat, Card
from streammesh.runs.engine.cpython.watchdog import Watchdog
from streammesh.store.thread_link import ThreadLink

__all__ = [
    "Heartbeat",
    "Renewal",
]


#: How many leases the event loop may stand still before the heartbeat stops.
FROZEN = 6
#: If the server has refused no right for so many seconds, the agent has them all: it checks each more often than that.
ALLOWED = 15.0
#: How long, in seconds, a workflow may compute without giving way, and half of the leases above at most.
RUNAWAY = 30.0
#: How often, in seconds, the connection is checked between two beats.
WATCH = 0.2

_log = logging.getLogger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class Renewal:
    """The reply to a renewal: '<id> <attempt>' of claims that this agent has lost, ids to be cancelled, the number of
    strays handed back."""

    lost: tuple[str, ...]
    cancel: tuple[str, ...]
    strays: int

    @classmethod
    def of(cls, reply: Sequence[Any]) -> Renewal:
        lost, cancel, strays = reply
        return cls(tuple(lost), tuple(cancel), int(strays))


class Heartbeat(threading.Thread):
    """Beats every quarter of a lease until stopped.

    ``snapshot(shard)`` gives (streams, first words of their raw ids, held, seconds for which a claim has been under
    way), held as (stream index from 2, entry, id, attempt); ``tick()`` the monotonic time at which the loop last moved;
    ``deliver`` is called on this thread with each beat (None: it failed) and the renewals. ``beat_now`` makes it beat
    at once. Beats take along what was ``counted``.
    """

    def __init__(
        self,
        mesh: Mesh,
        id: str,
        card: Callable[[], Card],
        snapshot: Callable[[int], tuple[Sequence[str], Sequence[str], Sequence[tuple[int, str, str, int]], float]],
        tick: Callable[[], float],
        deliver: Callable[[Beat | None, list[Renewal]], None],
        counters: Counters,
        counted: CountedTasks,
        beat_now: threading.Event,
        ready_file: Path | None = None,
    ) -> None:
        super().__init__(name=f"pulse {id}", daemon=True)
        self._store = mesh.store
        self._keys = mesh.keys
        self._registry = mesh.registry
        self._id = id
        self._card = card
        self._snapshot = snapshot
        self._tick = tick
        self._deliver = deliver
        # Handlers may change the working folder.
        self._ready_file = ready_file.absolute() if ready_file is not None else None
        self._counters = counters
        self._counted = counted
        self._soon = beat_now
        # Made on the thread of the event loop.
        self._loop_thread = threading.get_ident()
        self._watchdog = Watchdog(self._loop_thread)
        self._loop = asyncio.get_running_loop()
        #: Before the first beat it is at the beginning of time.
        self._clock = ServerClock(0)
        self._ended = False
        self._link: ThreadLink | None = None

    def stop(self) -> None:
        """Stop beating; returns at once, join to wait."""
        self._ended = True
        self._soon.set()

    def run(self) -> None:
        failing = wedged = False
        # A closed loop can neither work nor stop this thread.
        while not self._ended and not self._loop.is_closed():
            card = self._card()
            # Ends before this agent counts as dead: no other agent is to try the same workflow.
            self._watchdog.end = min(RUNAWAY, card.lease * FROZEN / 2)
            try:
                before, wedged = wedged, time.monotonic() - self._tick() > FROZEN * card.lease
                if wedged:
                    if not before:
                        _log.critical(
                            "agent=%s the event loop has stood still for %d leases: no more beats", self._id, FROZEN
                        )
                    self._tell_wedged()
                else:
                    self._beat(card)
                failing = False
            except MeshError as error:
                if not failing:
                    _log.warning("agent=%s no beat: %s", self._id, error)
                failing = True
                self._counters.failed_beats += 1
                if isinstance(error, Forbidden):
                    self._write_ready("")
            except Exception:
                _log.exception("agent=%s the heartbeat stumbled", self._id)
            self._rest(min(1.0, card.lease / 8) if failing else card.lease / 4)
        if self._link:
            if not failing:
                self._report_rest(self._link)
            self._link.close()
        self._write_ready("")

    def _report_rest(self, link: ThreadLink) -> None:
        """Report what was counted since the last beat: the agent leaves."""
        try:
            while not self._store.closed and self._counted.report()[1]:
                link.run(*self._registry.beat(self._id, self._card(), *self._counted.report()))
                self._counted.confirmed()
        except MeshError as error:
            _log.warning("agent=%s its last tasks are missing in the statistics: %s", self._id, error)

    def _tell_wedged(self) -> None:
        """Report the workflow that does not give way, and could not be ended either, or the step that blocks the loop:
        no other agent should be lost to it."""
        found = self._watchdog.lost(time.monotonic()) or blocking_step(sys._current_frames().get(self._loop_thread))
        if found is None or self._link is None:
            return
        run, place = found
        shard = self._keys.shard_of(run)
        self._link.run("run_note_blocking", [self._keys.prefix(shard)], [self._id, run, place])

    def _rest(self, seconds: float) -> None:
        """Wait for the next beat, for ``beat_now``, or for the end of the connection: without one the agent looks
        dead."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0 and not self._soon.wait(min(WATCH, left)):
            found = self._watchdog.look(time.monotonic())
            if found:
                _log.warning(
                    "agent=%s run=%s its workflow computes without giving way, and nothing else moves here; do that in "
                    "run.step(…) [%s]",
                    self._id,
                    *found,
                )
            if self._link and self._link.broken():
                break
        self._soon.clear()

    def _beat(self, card: Card) -> None:
        """Send the beat and the renewals of all shards at once: a server that is away delays no other."""
        link = self._link = self._link or self._connect(card)
        renewals = [self._renewal(shard, card) for shard in range(self._keys.shards)]
        said, *renewed = link.run_all([self._registry.beat(self._id, card, *self._counted.report()), *renewals])
        beat = None if isinstance(said, MeshError) else Beat.of(said)
        if beat is not None:
            self._clock.set(beat.now_ms)
            self._counted.confirmed()
        self._deliver(beat, [Renewal.of(one) for one in renewed if not isinstance(one, MeshError)])
        for one in (said, *renewed):
            if isinstance(one, MeshError):
                raise one
        now = time.monotonic()
        # An agent that has lost one of its rights is not ready.
        fit = now - self._tick() < max(10.0, card.lease) and now - self._store.forbidden_at > ALLOWED
        fit = fit and not card.fields.get("failing")
        self._write_ready(str(card.fields.get("state", "")) if fit else "")

    def _connect(self, card: Card) -> ThreadLink:
        owner = self._keys.owner(self._id)
        if self._store.servers.primaries is None:
            return ThreadLink(self._store, "beat", owner)
        # One of several servers may be away, and the beats for the others must not be late.
        return ThreadLink(self._store, "beat", owner, timeout=max(0.25, card.lease / 8))

    def _renewal(self, shard: int, card: Card) -> tuple[str, list[str], list[Any]]:
        """The script (name, keys, arguments) that renews the claims of a shard."""
        looked = self._clock.now()
        streams, raws, held, under_way = self._snapshot(shard)
        # Entries that a claim under way has received are no strays, however long its reply takes.
        args: list[Any] = [self._id, int(card.lease * 500 + under_way * 1000), len(held)]
        for item in held:
            args += item
        args += (*raws, int(looked))
        return "task_renew", [self._keys.prefix(shard), *streams], args

    def _write_ready(self, state: str) -> None:
        """The readiness of this process for a health check that must not load a Redis client."""
        if self._ready_file is None:
            return
        if state != "ready":
            self._ready_file.unlink(missing_ok=True)
            return
        fresh = self._ready_file.with_suffix(f".{os.getpid()}")
        fresh.write_text(json.dumps({"state": state, "agent": self._id, "at": time.time()}) + "\n", encoding="utf-8")
        fresh.replace(self._ready_file)
