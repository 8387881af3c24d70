"""The idempotency key of the task or local step that is running.

A key is a hash of the mesh's namespace and the work's identity. `lua/lib/task_identity.lua` defines the identity of a
task, and `runs/engine/step_identity.py` that of a local step. Both include IDs from `runs/engine/call_ids.py`.
Other systems store keys, so these must never change.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from hashlib import sha256

from streammesh.errors import ConfigError
from streammesh.posix_features import register_at_fork

#: The identity of a task that may or may not repeat a failed task of its retried run.
IN_DOUBT = "?"

# Why code has no key, and what to do about it.
IN_WORKFLOW = "workflow code runs again in every replay; move the call into a step, as in `await run.step(function)`"
IN_BATCH = (
    "a batch handler may get its tasks in other batches after a failure; use a capability without batching, or "
    "deduplicate each item by a field of its payload"
)
IN_MESSAGE = "a message handler is not a task; enqueue a task with an id=, and make the call in that task"
ENDED = (
    "the attempt that started this code has ended; await the call in the handler or step, or start background work "
    "that serves many tasks in a lifespan"
)
_SHIFTED = (
    "the retry of its run cannot tell whether this task repeats a failed task, whose arguments may differ only by "
    "run.now(), run.uuid() or run.random(). Check whether that task took effect, then fork the run"
)
_FORKED = 'a forked process may serve other tasks too; pass the key as an argument, or use isolation="process"'
_OUTSIDE = (
    "no task or local step is running; call it in a handler or step, and start threads there with asyncio.to_thread "
    "or contextvars.copy_context().run. If a unit test calls the function directly, patch the name in the function's "
    'module: monkeypatch.setattr("your_module.idempotency_key", lambda: "test-key")'
)


class WorkAttempt:
    """One attempt of a task or local step. Its threads and asyncio tasks share this object.

    Every task creates one and few use it, so there is no ``__init__``, and the properties work on demand.
    """

    #: The strings and integers that identify the work. The creator sets them.
    identity: tuple[object, ...]
    #: The handler or step function. The creator sets it too.
    function: object
    #: Why the key must not be used, or ''.
    problem = ""
    #: The claim of the task or run. A worker process has none, because the agent stops the work by killing it.
    claim: object = None
    #: Set for a local step, which is cancelled separately from its run's claim.
    is_cancelled: Callable[[], bool] | None = None
    #: Whether ``ctx.cancel_requested`` has told the handler to stop.
    saw_stop = False

    @property
    def stopped(self) -> bool:
        """Whether the attempt has ended or was asked to stop. Its code may still be running."""
        asked = self.is_cancelled() if self.is_cancelled else getattr(self.claim, "stopping", None)
        return bool(asked) or self.problem == ENDED

    @property
    def transactions(self) -> set[str]:
        """The names of the transaction functions that this attempt has called."""
        # Unlike `cached_property`, this gives concurrent threads the same set.
        names: set[str] = vars(self).setdefault("_transactions", set())
        return names

    @property
    def threads(self) -> set[object]:
        """A token for each running thread that the attempt has started through its event loop."""
        tokens: set[object] = vars(self).setdefault("_threads", set())
        return tokens

    @property
    def key(self) -> str:
        """The value of `idempotency_key`."""
        return sha256("\0".join(map(str, self.identity)).encode(errors="surrogatepass")).hexdigest()[:32]


#: The running attempt, or the reason why code that the mesh repeats has no key.
current_work: ContextVar[WorkAttempt | str | None] = ContextVar("streammesh_work", default=None)
register_at_fork(after_in_child=lambda: current_work.set(current_work.get() and _FORKED))


def in_handler() -> bool:
    """Return whether the caller is the code of a task, local step, batch or message handler."""
    work = current_work.get()
    return work is not None and work != IN_WORKFLOW


def current_attempt() -> WorkAttempt | None:
    """Return the running attempt, or None outside any work. Raises ConfigError in repeated code that has no key."""
    work = current_work.get()
    if isinstance(work, str):
        raise _no_key(work)
    if work is not None and work.problem:
        raise _no_key(work.problem)
    if work is not None and work.identity[-1] == IN_DOUBT:
        raise _no_key(_SHIFTED)
    return work


def idempotency_key() -> str:
    """Return 32 hex digits that are the same in every attempt of the current task or step, and differ for other work.

    Pass the key to services that deduplicate requests, such as payment APIs. It survives crashes, dead-letter replays
    and retries of the task or its run. A task or run that reuses an ID gets new keys, and so does a fork. Prefer a
    business key, such as the invoice number, if the effect has one.

    Raises `ConfigError` anywhere else, including in workflow code, batch handlers and message handlers.
    """
    if (attempt := current_attempt()) is None:
        raise _no_key(_OUTSIDE)
    return attempt.key


def _no_key(reason: str) -> ConfigError:
    return ConfigError(f"this code has no idempotency key, because {reason}")
