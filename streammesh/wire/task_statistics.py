"""The names of the per-capability counters in ``{mesh}:totals:<capability>``.

Agents count their own work. Scripts count all dead letters, and tasks that end without an agent.
"""

from __future__ import annotations

#: Upper bounds of the histogram buckets, in seconds. A final bucket holds everything longer.
BOUNDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)
#: The final states of a task.
ENDS = ("succeeded", "failed", "cancelled", "expired", "dead")


def bucket_names(what: str) -> tuple[str, ...]:
    """Return the bucket names for `wait` or `run`. Buckets are not cumulative: `run_to_0.1` is 0.05 to 0.1 s."""
    return (*(f"{what}_to_{bound:g}" for bound in BOUNDS), f"{what}_to_inf")


#: The counters that agents report. `reclaimed` counts attempts taken over from dead agents, and `stale` counts outcomes
#: that arrived too late. Wait and run times are kept as a sum in ms and as a histogram.
COUNTED = (
    *("started", "reclaimed", "succeeded", "failed", "cancelled", "expired", "retried", "stale"),
    *("wait_ms", *bucket_names("wait"), "run_ms", *bucket_names("run")),
)
