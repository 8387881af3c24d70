"""How long, in seconds, finished things are kept."""

from __future__ import annotations

#: How long, in seconds, a finished run is kept.
RUN_RETENTION = 7 * 86400.0

#: How long, in seconds, the record of a finished task (its result, and its id as idempotency key) is kept.
TASK_RETENTION = 3600.0
