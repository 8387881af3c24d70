"""Callbacks with which RQ workers report job progress to the mesh. Their dotted names are stored in RQ jobs.

A callback must never fail its job. If it cannot report, or the worker does not have streammesh installed, the bridge
finds the outcome by polling about a second later.
"""

from __future__ import annotations

import contextlib
from typing import Any

#: The key in a job's meta that holds the exception raised by its function.
RAISED = "streammesh_raised"
#: The approximate number of reports retained for slow readers.
ENDED_LENGTH = 10_000


def began(job: Any, connection: Any) -> None:
    """Report that the handler has started, which starts its timeout. Only an agent's private workers call this."""
    _report(job, connection, "began")


def returned(job: Any, connection: Any) -> None:
    """Report that the handler has returned and its work-horse is exiting. Only private workers call this."""
    _report(job, connection, "returned")


def succeeded(job: Any, connection: Any, result: Any, *_: Any) -> None:
    """Report success, as RQ's `on_success` callback."""
    _report(job, connection, "finished")


def failed(job: Any, connection: Any, _: Any = None, error: BaseException | None = None, *__: Any) -> None:
    """Report an exception or timeout, as RQ's `on_failure` callback. A killed work-horse does not call it."""
    with contextlib.suppress(Exception):
        # Imported lazily so that successful jobs do not pay for it.
        from streammesh.isolation.worker_process import error_head

        if error is not None:
            job.meta[RAISED] = error_head(error)
            job.save_meta()
    _report(job, connection, "failed")


def stopped(job: Any, connection: Any, *_: Any) -> None:
    """Report that the job was stopped, as RQ's `on_stopped` callback."""
    _report(job, connection, "stopped")


def _report(job: Any, connection: Any, state: str) -> None:
    with contextlib.suppress(Exception):
        stream = job.meta["streammesh"]
        connection.xadd(stream, {"job": job.id, "state": state}, maxlen=ENDED_LENGTH, approximate=True)
