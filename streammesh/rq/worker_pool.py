"""Private RQ workers of one agent: handlers with isolation="rq" run in their work-horses, one process for each attempt.

The agent keeps the lease and sends heartbeats; the work-horse may leak, block or crash. The first task starts the
workers, and they end with the agent, also when it is killed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import re
import secrets
import subprocess
import time
from collections.abc import Callable
from hmac import compare_digest
from typing import Any

from streammesh.client.mesh import Mesh
from streammesh.errors import RqJobFailed, WorkerDied
from streammesh.handlers.handler import Handler
from streammesh.isolation.agent_program import AgentProgram
from streammesh.isolation.process_pool import (
    LEAVE,
    START,
    STARTS,
    command_for,
    how_it_ended,
    log_of_the_agent,
    unpacked,
)
from streammesh.isolation.process_tree import end_marked
from streammesh.isolation.worker_process import wanted
from streammesh.rq.job_authentication import proof_of
from streammesh.rq.task_as_job import LOOK, Bridge, Job, job_id
from streammesh.runtime.protected_tasks import unlisted
from streammesh.runtime.user_forks import close_in_forks
from streammesh.serialization import codec
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.connections import URLInFile

__all__ = [
    "RqWorkers",
]


#: Seconds that a handler without a timeout may take: RQ has no value for "no limit".
LONGEST = 7 * 86_400
#: Looks after which a job that has left its queue, and names no worker, counts as lost with a worker that has ended.
UNCLAIMED = 10

_log = logging.getLogger("streammesh.agent")
_ENDED = re.compile(r"Work-horse terminated unexpectedly; waitpid returned (\d+)")


class RqWorkers:
    """Up to ``limit`` workers for the agent ``me``."""

    def __init__(self, mesh: Mesh, me: str, limit: int) -> None:
        self._mesh = mesh
        self._me = me
        # The keys of RQ have no namespace, and other meshes on the server have agents with the same id.
        self._queue = f"streammesh-{mesh.namespace}.{me}"
        self._bridge = Bridge()
        self._program = AgentProgram()
        self._limit = min(limit, os.cpu_count() or 1)
        #: Worker -> the mark of the processes that it starts.
        self._workers: dict[subprocess.Popen[bytes], str] = {}
        self._running = 0
        #: The two ends of the pipe by which work-horses tell the time of their jobs, from the first worker on; and the
        #: beginning of a line that was read from it.
        self._pipe: tuple[int, int] | None = None
        self._heard = b""
        #: Mark -> exit code of the workers that have ended while jobs were open.
        self._died: dict[str, int] = {}
        #: How many workers have ended, and how many had when a job last began; the exit code of the last one.
        self._ended = self._ended_before = self._code = 0
        #: By it the workers recognize the agent's own orders among other entries of their queue.
        self._secret = secrets.token_hex(32)

    async def run(
        self,
        handler: Handler,
        task: str,
        attempt: int,
        payload: str,
        failures: int,
        elapsed: float,
        begun: Callable[[float], None],
        scope: dict[str, Any] | None = None,
    ) -> bytes:
        """Run a handler's function in a work-horse and return its result as JSON; ``begun`` is called when it is about
        to run, and again when it has returned, with the seconds that the end of the work-horse may take.

        Raises the handler's exception (a class of the same name and kind), Unfit, ConfigError when the function cannot
        be loaded there, WorkerDied, RqJobFailed.
        """
        # Another agent never continues an attempt here: the queue ends with this agent. The id of a task comes again.
        id = f"{job_id(task, 0)}-a{attempt}-{secrets.token_hex(4)}"
        order = {**wanted(handler), "task": task, "payload": payload, "failures": failures, "elapsed": elapsed}
        order["scope"] = scope
        text = codec.encode(order, limit=4 * codec.MAX_BYTES).decode()
        # RQ's own limit only matters if nobody stops the job: the handler's time counts from its beginning.
        job = Job(id, "streammesh.rq.work.Order", self._queue, LONGEST)
        sent = {"order": text, "proof": proof_of(self._secret, id, text)}
        self._running += 1
        ended_before = self._ended

        def began() -> None:
            self._ended_before = self._ended
            begun(0.0)

        told = {"began": began, "returned": lambda: begun(START)}
        try:
            work = unlisted(self._bridge.run(self._mesh, job, sent, ends=lambda _: True, callbacks=False, told=told))
            try:
                await self._watch(work, job, handler, ended_before)
                answer = work.result()
            except RqJobFailed as failed:
                ended = _ENDED.search(str(failed))
                if ended is None:
                    raise
                raise WorkerDied(how_it_ended(os.waitstatus_to_exitcode(int(ended[1])), handler)) from None
            finally:
                if not work.done():
                    work.cancel()
                    await asyncio.wait([work])
        finally:
            self._running -= 1
            if not self._running:
                self._died.clear()
        return unpacked(*self._read(id, answer))

    async def _watch(self, work: asyncio.Task[Any], job: Job, handler: Handler, ended_before: int) -> None:
        """Keep workers for ``job`` until ``work`` is done. Raises WorkerDied where its worker has ended: RQ itself says
        so only after minutes, or never."""
        nowhere = 0
        while not work.done():
            self._staff()
            if self._ended - max(ended_before, self._ended_before) >= STARTS * self._limit:
                raise WorkerDied(
                    f"the workers of RQ end before they begin a job, the last one with exit code {self._code}; "
                    "the agent's log has their errors"
                )
            if self._ended > ended_before:
                worker = await self._bridge.worker_of(job)
                # A live worker that has just taken it has not written its name yet.
                nowhere = nowhere + 1 if worker is None else 0
                if (worker in self._died or nowhere > UNCLAIMED) and not work.done():
                    code = self._died.get(worker or "", self._code)
                    raise WorkerDied(f"its worker of RQ has ended: {how_it_ended(code, handler)}")
            await asyncio.wait([work], timeout=LOOK)

    def _read(self, id: str, answer: Any) -> tuple[dict[str, Any], bytes]:
        """The answer that a worker signed. Raises RqJobFailed if anybody else has written it."""
        try:
            text, proof = answer["answer"], answer["proof"]
            if compare_digest(proof_of(self._secret, f"end of {id}", text), proof):
                said = json.loads(text)
                return said["head"], said["body"].encode()
        except (TypeError, KeyError, ValueError):
            pass
        raise RqJobFailed(f"the result of job {id} of RQ's queue {self._queue} is not from a worker of this agent")

    def _staff(self) -> None:
        """Start as many workers as there are jobs, up to the limit; replace those that died."""
        for worker in [worker for worker in self._workers if worker.poll() is not None]:
            _log.warning("agent=%s a worker of RQ ended with exit code %s; it is replaced", self._me, worker.returncode)
            self._ended, self._code = self._ended + 1, worker.returncode
            self._died[self._workers[worker]] = worker.returncode
            _close_pipe(worker)
            # In a thread, because it may have to wait for them.
            asyncio.get_running_loop().run_in_executor(None, end_marked, self._workers.pop(worker))
        while len(self._workers) < min(self._running, self._limit):
            mark = f"streammesh-horses-{secrets.token_hex(8)}"
            if self._pipe is None:
                self._pipe = os.pipe()
                asyncio.get_running_loop().add_reader(self._pipe[0], self._hear, self._pipe[0])
            _, pipe = self._pipe
            worker = subprocess.Popen(
                command_for("streammesh.rq.work", self._queue, mark),
                stdin=subprocess.PIPE,
                stdout=log_of_the_agent(),
                stderr=subprocess.STDOUT,
                start_new_session=True,
                pass_fds=(pipe,),
                cwd=self._program.folder,
            )
            assert worker.stdin
            close_in_forks(worker, worker.stdin.fileno())
            said = {"url": self._mesh.url, "secret": self._secret, "agent": self._me, **self._program.surroundings()}
            if isinstance(self._mesh.url, URLInFile):
                said["file"] = str(self._mesh.url.file.absolute())
            said["pipe"] = pipe, os.fstat(pipe).st_ino
            with contextlib.suppress(BrokenPipeError):
                worker.stdin.write(json.dumps(said).encode() + b"\n")
                worker.stdin.flush()
            self._workers[worker] = mark

    def _hear(self, pipe: int) -> None:
        *lines, self._heard = (self._heard + os.read(pipe, 65536)).split(b"\n")
        for line in lines:
            state, _, job = line.decode(errors="replace").partition(" ")
            self._bridge.tell(job, state)

    async def close(self) -> None:
        """End the workers."""
        if self._pipe is not None:
            asyncio.get_running_loop().remove_reader(self._pipe[0])
            for end in self._pipe:
                os.close(end)
            self._pipe = None
        await in_own_thread(self._end)
        await self._bridge.close()

    def _end(self) -> None:
        for worker in self._workers:
            worker.terminate()
        until = time.monotonic() + LEAVE
        for worker in self._workers:
            with contextlib.suppress(subprocess.TimeoutExpired):
                worker.wait(timeout=max(0.0, until - time.monotonic()))
        for worker, mark in self._workers.items():
            end_marked(mark)
            _close_pipe(worker)
            worker.wait()


def _close_pipe(worker: subprocess.Popen[bytes]) -> None:
    """Also where the worker has ended before it read its first line."""
    if worker.stdin:
        with contextlib.suppress(BrokenPipeError):
            worker.stdin.close()
