"""Sends heartbeats and renews claims from a dedicated thread and connection.

A handler that keeps the event loop busy must not make the agent look dead, so this thread uses the loop only to deliver
replies. If the loop is blocked for `MAX_STALLED_LEASES` leases, heartbeats stop so that other agents take over.
They continue while a debugger has stopped the loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from streammesh.agent.claiming.counters import CountedTasks, UpkeepCounters
from streammesh.agent.claiming.timing import ServerClock
from streammesh.agent.liveness.process_faults import MAX_FAULTS, is_process_fault
from streammesh.agent.runs.local_steps import blocking_step
from streammesh.agent.tasks.key_check import forget_missing_keys, missing_key_fields
from streammesh.client.mesh import Mesh
from streammesh.errors import Forbidden, MeshError
from streammesh.health import MAX_AGE
from streammesh.registry.registry import Beat, Card
from streammesh.runs.engine.cpython.watchdog import Watchdog
from streammesh.runtime.debugger import exempt_from_debugger, in_debugger
from streammesh.runtime.thread_stack import reading_stacks
from streammesh.store.thread_link import ThreadLink

MAX_STALLED_LEASES = 6
#: The agent is ready again after this long without a permission error. Permissions are checked more often than that.
PERMISSION_RECOVERY_S = 15.0
#: How long a workflow may block the event loop. Half of `MAX_STALLED_LEASES` applies if that is shorter.
MAX_WORKFLOW_BLOCK_S = 30.0
#: How often the connection is checked between heartbeats.
CONNECTION_CHECK_S = 0.2

_log = logging.getLogger("streammesh.agent")


@dataclass(frozen=True, slots=True)
class Renewal:
    """A renewal reply: lost claims as '<id> <attempt>', IDs to cancel, and the number of stray entries handed back."""

    lost: tuple[str, ...]
    cancel: tuple[str, ...]
    strays: int

    @classmethod
    def of(cls, reply: Sequence[Any]) -> Renewal:
        lost, cancel, strays = reply
        return cls(tuple(lost), tuple(cancel), int(strays))


class Heartbeat(threading.Thread):
    """Sends a heartbeat every quarter of a lease until stopped.

    - ``snapshot(shard)`` returns the streams, their raw ID prefixes, the held claims, and the age in seconds of any
      claim in flight. Each held claim is (stream index starting at 2, entry, ID, attempt).
    - ``tick()`` returns the monotonic time of the event loop's last progress.
    - ``deliver`` is called on this thread with the reply (None on failure) and the renewals.
    - ``counted`` supplies the task statistics that each heartbeat carries.
    - Setting ``beat_now`` triggers an immediate heartbeat.
    - ``on_fault`` is called on the event loop with the error that has ended this thread.
    """

    def __init__(
        self,
        mesh: Mesh,
        id: str,
        card: Callable[[], Card],
        snapshot: Callable[[int], tuple[Sequence[str], Sequence[str], Sequence[tuple[int, str, str, int]], float]],
        tick: Callable[[], float],
        deliver: Callable[[Beat | None, list[Renewal]], None],
        counters: UpkeepCounters,
        counted: CountedTasks,
        beat_now: threading.Event,
        ready_file: Path | None = None,
    ) -> None:
        super().__init__(name=f"pulse {id}", daemon=True)
        exempt_from_debugger(self)
        self._store = mesh.store
        self._keys = mesh.keys
        self._registry = mesh.registry
        self._test_interval = mesh.testing_hooks.heartbeat_interval
        self._id = id
        self._card = card
        self._snapshot = snapshot
        self._tick = tick
        self._deliver = deliver
        # Handlers may change the working directory.
        self._ready_file = ready_file.absolute() if ready_file is not None else None
        self._counters = counters
        self._counted = counted
        self._beat_now = beat_now
        # The constructor runs on the event loop's thread.
        self._loop_thread = threading.get_ident()
        self._watchdog = Watchdog(self._loop_thread)
        self._loop = asyncio.get_running_loop()
        #: Starts at the epoch until the first heartbeat sets it.
        self._clock = ServerClock(0)
        self._pauses_mark = ""
        self._ended = False
        self._link: ThreadLink | None = None
        self.on_fault: Callable[[BaseException], None] = lambda _: None

    def stop(self) -> None:
        """Ask the thread to stop. Call `join` to wait for it."""
        self._ended = True
        self._beat_now.set()

    def run(self) -> None:
        try:
            self._beat_until_stopped()
        except BaseException as error:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self.on_fault, error)
        finally:
            forget_missing_keys(self._id)
            if self._link:
                self._link.close()
            self._write_ready("")

    def _beat_until_stopped(self) -> None:
        failing = stalled = False
        faults = 0
        # The loops start after this thread, and the agent's start may have waited long for Redis.
        started = time.monotonic()
        # A closed loop can no longer call `stop`.
        while not self._ended and not self._loop.is_closed():
            asked_at, card = time.monotonic(), self._card()
            # Stop a runaway workflow before this agent is declared dead, so that it does not block another agent next.
            self._watchdog.end = min(MAX_WORKFLOW_BLOCK_S, card.lease * MAX_STALLED_LEASES / 2)
            try:
                if in_debugger(self._loop_thread):
                    started = time.monotonic()
                blocked_for = time.monotonic() - max(started, self._tick())
                before, stalled = stalled, blocked_for > MAX_STALLED_LEASES * card.lease
                if stalled:
                    if not before:
                        _log.critical(
                            "agent=%s the event loop has been blocked for %d leases; stopping heartbeats",
                            self._id,
                            MAX_STALLED_LEASES,
                        )
                    self._report_blocking_run()
                else:
                    self._beat(card, asked_at)
                failing, faults = False, 0
            except MeshError as error:
                if not failing:
                    _log.warning("agent=%s heartbeat failed: %s", self._id, error)
                failing, faults = True, 0
                self._counters.failed_beats += 1
                if isinstance(error, Forbidden):
                    self._write_ready("")
            except Exception as error:
                faults = faults + 1 if is_process_fault(error) else 0
                if faults >= MAX_FAULTS:
                    raise
                _log.exception("agent=%s unexpected error in the heartbeat thread", self._id)
            # The ready file must stay fresh, however long the lease is.
            interval = min(card.lease / 4, MAX_AGE / 3 if self._ready_file else card.lease)
            self._wait(self._test_interval or (min(1.0, card.lease / 8) if failing else interval))
        if self._link and not failing:
            self._report_remaining(self._link)

    def _report_remaining(self, link: ThreadLink) -> None:
        """Send the remaining task statistics before the agent leaves."""
        try:
            while not self._store.closed and self._counted.report()[1]:
                link.run(*self._registry.beat(self._id, self._card(), *self._counted.report()))
                self._counted.confirmed()
        except MeshError as error:
            _log.warning("agent=%s could not report its final task statistics: %s", self._id, error)

    def _report_blocking_run(self) -> None:
        """Record which workflow or step is blocking the event loop, so that it does not take down other agents."""
        found = self._watchdog.lost(time.monotonic())
        with reading_stacks():
            found = found or blocking_step(sys._current_frames().get(self._loop_thread))
        if found is None or self._link is None:
            return
        run, place = found
        shard = self._keys.shard_of(run)
        self._link.run("run_note_blocking", [self._keys.prefix(shard)], [self._id, run, place])

    def _wait(self, seconds: float) -> None:
        """Wait until the next heartbeat is due or requested. Return early if the connection breaks, to reconnect."""
        until = time.monotonic() + seconds
        while (remaining := until - time.monotonic()) > 0 and not self._beat_now.wait(
            min(CONNECTION_CHECK_S, remaining)
        ):
            found = self._watchdog.look(time.monotonic())
            if found:
                _log.warning(
                    "agent=%s run=%s its workflow is blocking the event loop; move the computation into run.step(…) "
                    "[%s]",
                    self._id,
                    *found,
                )
            if self._link and self._link.broken():
                break
        self._beat_now.clear()

    def _beat(self, card: Card, asked_at: float) -> None:
        """Send the heartbeat and all shards' renewals together, so that an unavailable server delays no other."""
        link = self._link = self._link or self._connect(card)
        renewals = [self._renewal(shard, card) for shard in range(self._keys.shards)]
        if self._pauses_mark:
            card = replace(card, fields={**card.fields, "pauses_read": self._pauses_mark})
        if missing_keys := missing_key_fields(self._id):
            card = replace(card, fields={**card.fields, **missing_keys})
        reply, *renewed = link.run_all([self._registry.beat(self._id, card, *self._counted.report()), *renewals])
        beat = None if isinstance(reply, MeshError) else Beat.of(reply, asked_at)
        if beat is not None:
            self._clock.set(beat.now_ms)
            self._counted.confirmed()
            self._pauses_mark = beat.pauses_mark or self._pauses_mark
        self._deliver(beat, [Renewal.of(renewal) for renewal in renewed if not isinstance(renewal, MeshError)])
        for result in (reply, *renewed):
            if isinstance(result, MeshError):
                raise result
        now = time.monotonic()
        # An agent that has lost a permission is not ready.
        healthy = now - self._tick() < max(10.0, card.lease) and now - self._store.forbidden_at > PERMISSION_RECOVERY_S
        healthy = healthy and not card.fields.get("failing")
        self._write_ready(str(card.fields.get("state", "")) if healthy else "")

    def _connect(self, card: Card) -> ThreadLink:
        owner = self._keys.owner(self._id)
        if self._store.servers.primaries is None:
            return ThreadLink(self._store, "beat", owner)
        # Use a short timeout, so that one unavailable server does not delay heartbeats to the others.
        return ThreadLink(self._store, "beat", owner, timeout=max(0.25, card.lease / 8))

    def _renewal(self, shard: int, card: Card) -> tuple[str, list[str], list[Any]]:
        """Return the script call (name, keys, arguments) that renews a shard's claims."""
        snapshot_at = self._clock.now()
        streams, raws, held, under_way = self._snapshot(shard)
        # Entries received by a claim in flight are not strays, however late its reply is.
        args: list[Any] = [self._id, int(card.lease * 500 + under_way * 1000), len(held)]
        for item in held:
            args += item
        args += (*raws, int(snapshot_at))
        return "task_renew", [self._keys.prefix(shard), *streams], args

    def _write_ready(self, state: str) -> None:
        """Write or remove the ready file, which lets a health check work without a Redis client."""
        if self._ready_file is None:
            return
        if state != "ready":
            self._ready_file.unlink(missing_ok=True)
            return
        fresh = self._ready_file.with_suffix(f".{os.getpid()}")
        fresh.write_text(json.dumps({"state": state, "agent": self._id, "at": time.time()}) + "\n", encoding="utf-8")
        fresh.replace(self._ready_file)
