"""RQ's workers call these functions when a job of a bridge begins or ends: each writes a line into the mesh's stream.

A worker that has streammesh installed reports at once; for all others the bridge finds the end by its own check, about
a second later. Nothing here may fail a job: after an error here, that check finds the end.
"""

from __future__ import annotations

import contextlib
from typing import Any

#: The key of a job's meta that holds the exception of its function.
RAISED = "streammesh_raised"
#: About how many ends are kept for bridges that read late.
ENDED_LENGTH = 10_000


def began(job: Any, connection: Any) -> None:
    """An agent's own workers call it: the job's time begins."""
    _tell(job, connection, "began")


def returned(job: Any, connection: Any) -> None:
    """An agent's own workers call it: the job's time is over, and its work-horse ends."""
    _tell(job, connection, "returned")


def succeeded(job: Any, connection: Any, result: Any, *_: Any) -> None:
    """RQ's on_success."""
    _tell(job, connection, "finished")


def failed(job: Any, connection: Any, _: Any = None, error: BaseException | None = None, *__: Any) -> None:
    """RQ's on_failure: an exception, or its timeout. A killed work-horse calls nothing."""
    with contextlib.suppress(Exception):
        # RQ's workers load it only here.
        from streammesh.isolation.worker_process import error_head

        if error is not None:
            job.meta[RAISED] = error_head(error)
            job.save_meta()
    _tell(job, connection, "failed")


def stopped(job: Any, connection: Any, *_: Any) -> None:
    """RQ's on_stopped."""
    _tell(job, connection, "stopped")


def _tell(job: Any, connection: Any, state: str) -> None:
    with contextlib.suppress(Exception):
        stream = job.meta["streammesh"]
        connection.xadd(stream, {"job": job.id, "state": state}, maxlen=ENDED_LENGTH, approximate=True)
