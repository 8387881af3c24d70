"""An agent's private RQ workers, which run each attempt of an isolation="rq" handler in a new work-horse process.

The agent holds the lease and sends the heartbeats, so a work-horse can safely leak, block or crash. The first task
starts the workers. They exit with the agent, even if it is killed.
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
    EXIT_TIMEOUT_S,
    MAX_STARTS,
    START_TIMEOUT_S,
    command_for,
    how_it_ended,
    log_of_the_agent,
    unpacked,
)
from streammesh.isolation.process_tree import end_marked
from streammesh.isolation.worker_process import wanted
from streammesh.rq.job_authentication import proof_of
from streammesh.rq.task_as_job import POLL_INTERVAL_S, Bridge, Job, job_id
from streammesh.runtime.protected_tasks import unlisted
from streammesh.runtime.user_forks import close_in_forks
from streammesh.serialization import codec
from streammesh.store.call_in_thread import in_own_thread
from streammesh.store.connections import URLInFile

#: Stands in for an unlimited RQ job timeout.
JOB_TIMEOUT_S = 7 * 86_400
#: After this many polls, a dequeued job without a worker is considered lost with a worker that exited.
MAX_UNCLAIMED_POLLS = 10

_log = logging.getLogger("streammesh.agent")
_ENDED = re.compile(r"Work-horse terminated unexpectedly; waitpid returned (\d+)")


class RqWorkers:
    """A pool of up to ``limit`` RQ workers for agent ``me``."""

    def __init__(self, mesh: Mesh, me: str, limit: int) -> None:
        self._mesh = mesh
        self._me = me
        # RQ keys have no namespace, and other meshes on the same Redis can have an agent with this ID.
        self._queue = f"streammesh-{mesh.namespace}.{me}"
        self._bridge = Bridge()
        self._program = AgentProgram()
        self._limit = min(limit, os.cpu_count() or 1)
        #: Each worker's mark, which identifies the processes that it starts.
        self._workers: dict[subprocess.Popen[bytes], str] = {}
        self._running = 0
        #: The pipe on which work-horses report progress. It is created with the first worker.
        self._pipe: tuple[int, int] | None = None
        self._pipe_buffer = b""
        #: The exit codes of workers that exited while jobs were running, by mark.
        self._died: dict[str, int] = {}
        #: The number of worker exits, that number when a job last started, and the latest exit code.
        self._ended = self._ended_before = self._last_exit_code = 0
        #: Signs orders and results, which distinguishes them from anything else written to the queue.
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
        """Run a handler in a work-horse and return its result as JSON.

        ``begun`` is called with 0 just before the handler runs. It is called again when the handler returns, with the
        seconds allowed for the work-horse to exit.

        A handler's exception is raised as a class with the same name and kind. Also raises `Unfit`, `WorkerDied`,
        `RqJobFailed`, or `ConfigError` if the handler cannot be imported.
        """
        # Task IDs can be reused, so add a random suffix. No other agent needs to find a job in this private queue.
        id = f"{job_id(task, 0)}-a{attempt}-{secrets.token_hex(4)}"
        order = {**wanted(handler), "task": task, "payload": payload, "failures": failures, "elapsed": elapsed}
        order["scope"] = scope
        text = codec.encode(order, limit=4 * codec.MAX_BYTES).decode()
        # The agent enforces the handler's timeout. RQ's timeout is only a backstop.
        job = Job(id, "streammesh.rq.work.Order", self._queue, JOB_TIMEOUT_S)
        payload_args = {"order": text, "proof": proof_of(self._secret, id, text)}
        self._running += 1
        ended_before = self._ended

        def began() -> None:
            self._ended_before = self._ended
            begun(0.0)

        progress = {"began": began, "returned": lambda: begun(START_TIMEOUT_S)}
        try:
            work = unlisted(
                self._bridge.run(self._mesh, job, payload_args, ends=lambda _: True, callbacks=False, told=progress)
            )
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
        return unpacked(*self._verified_answer(id, answer))

    async def _watch(self, work: asyncio.Task[Any], job: Job, handler: Handler, ended_before: int) -> None:
        """Keep workers running until ``work`` is done.

        Raises `WorkerDied` if the job's worker exits, which RQ would report only after minutes, or never.
        """
        unclaimed_polls = 0
        while not work.done():
            self._start_workers()
            if self._ended - max(ended_before, self._ended_before) >= MAX_STARTS * self._limit:
                raise WorkerDied(
                    "the RQ workers keep exiting before they start a job, most recently with exit code "
                    f"{self._last_exit_code}; see the agent's log for their errors"
                )
            if self._ended > ended_before:
                worker = await self._bridge.worker_of(job)
                # A live worker may have dequeued the job without recording its name yet.
                unclaimed_polls = unclaimed_polls + 1 if worker is None else 0
                if (worker in self._died or unclaimed_polls > MAX_UNCLAIMED_POLLS) and not work.done():
                    code = self._died.get(worker or "", self._last_exit_code)
                    raise WorkerDied(f"the task's RQ worker exited: {how_it_ended(code, handler)}")
            await asyncio.wait([work], timeout=POLL_INTERVAL_S)

    def _verified_answer(self, id: str, answer: Any) -> tuple[dict[str, Any], bytes]:
        """Return the head and body of a worker's answer. Raises `RqJobFailed` if the signature is invalid."""
        try:
            text, proof = answer["answer"], answer["proof"]
            if compare_digest(proof_of(self._secret, f"end of {id}", text), proof):
                reply = json.loads(text)
                return reply["head"], reply["body"].encode()
        except (TypeError, KeyError, ValueError):
            pass
        raise RqJobFailed(
            f"the result of job {id} in the RQ queue {self._queue} was rejected, because it did not come from one of "
            "this agent's workers; stop any other RQ workers that serve this queue"
        )

    def _start_workers(self) -> None:
        """Start one worker per job, up to the limit, and replace workers that have exited."""
        for worker in [worker for worker in self._workers if worker.poll() is not None]:
            _log.warning("agent=%s an RQ worker ended with exit code %s; replacing it", self._me, worker.returncode)
            self._ended, self._last_exit_code = self._ended + 1, worker.returncode
            self._died[self._workers[worker]] = worker.returncode
            _close_pipe(worker)
            # Use a thread, because killing the worker's descendants can block.
            asyncio.get_running_loop().run_in_executor(None, end_marked, self._workers.pop(worker))
        while len(self._workers) < min(self._running, self._limit):
            mark = f"streammesh-horses-{secrets.token_hex(8)}"
            if self._pipe is None:
                self._pipe = os.pipe()
                asyncio.get_running_loop().add_reader(self._pipe[0], self._read_progress, self._pipe[0])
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
            settings = {
                "url": self._mesh.url,
                "secret": self._secret,
                "agent": self._me,
                **self._program.surroundings(),
            }
            if isinstance(self._mesh.url, URLInFile):
                settings["file"] = str(self._mesh.url.file.absolute())
            settings["pipe"] = pipe, os.fstat(pipe).st_ino
            with contextlib.suppress(BrokenPipeError):
                worker.stdin.write(json.dumps(settings).encode() + b"\n")
                worker.stdin.flush()
            self._workers[worker] = mark

    def _read_progress(self, pipe: int) -> None:
        *lines, self._pipe_buffer = (self._pipe_buffer + os.read(pipe, 65536)).split(b"\n")
        for line in lines:
            state, _, job = line.decode(errors="replace").partition(" ")
            self._bridge.tell(job, state)

    async def close(self) -> None:
        """Stop the workers and close the bridge."""
        if self._pipe is not None:
            asyncio.get_running_loop().remove_reader(self._pipe[0])
            for end in self._pipe:
                os.close(end)
            self._pipe = None
        await in_own_thread(self._stop_workers)
        await self._bridge.close()

    def _stop_workers(self) -> None:
        for worker in self._workers:
            worker.terminate()
        until = time.monotonic() + EXIT_TIMEOUT_S
        for worker in self._workers:
            with contextlib.suppress(subprocess.TimeoutExpired):
                worker.wait(timeout=max(0.0, until - time.monotonic()))
        for worker, mark in self._workers.items():
            end_marked(mark)
            _close_pipe(worker)
            worker.wait()


def _close_pipe(worker: subprocess.Popen[bytes]) -> None:
    """Close a worker's stdin, even if it exited before reading its settings."""
    if worker.stdin:
        with contextlib.suppress(BrokenPipeError):
            worker.stdin.close()
