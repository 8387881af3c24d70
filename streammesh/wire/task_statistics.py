"""The names of what is counted of the tasks of a capability, in ``{mesh}:totals:<capability>``.

Agents count what they do. Scripts count the tasks that end without an agent, and all dead letters.
"""

from __future__ import annotations

#: The upper bounds of the classes of times, in seconds. A last class has all above them.
BOUNDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)
#: How a task ends.
ENDS = ("succeeded", "failed", "cancelled", "expired", "dead")


def bucket_names(what: str) -> tuple[str, ...]:
    """Those of the classes of ``what`` (`wait`, `run`): `run_to_0.1` counts what took up to 0.1 s, and longer than the
    bound before it."""
    return (*(f"{what}_to_{bound:g}" for bound in BOUNDS), f"{what}_to_inf")


#: The counters of agents: attempts that began, those taken over from dead agents, ends, attempts that another one
#: follows, outcomes that came too late; waiting and running times, as a sum in ms and by classes.
COUNTED = (
    *("started", "reclaimed", "succeeded", "failed", "cancelled", "expired", "retried", "stale"),
    *("wait_ms", *bucket_names("wait"), "run_ms", *bucket_names("run")),
)
