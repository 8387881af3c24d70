"""Default retention periods, in seconds."""

from __future__ import annotations

#: How long a finished run is kept.
RUN_RETENTION = 7 * 86400.0

#: How long a finished task's record is kept, with its result. Its ID is an idempotency key for this long.
TASK_RETENTION = 3600.0
