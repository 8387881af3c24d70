"""The workloads whose costs are counted."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Workload:
    """The client performs ``operation`` ``count`` times on the capability or workflow ``name``.

    The operations are the methods of `app.Operations`. With ``queued``, only the agent's work on the tasks is counted.
    """

    operation: str
    name: str
    count: int
    unit: str = "task"
    #: The processes whose instructions are counted. Worker processes are counted with their agent.
    counted: tuple[str, ...] = ("agent", "redis")
    slots: int = 32
    queued: bool = False
    #: The steps per run, and the number of runs that start together.
    steps: int = 1
    together: int = 1
    #: The module that creates the agent.
    app: str = "app"

    @property
    def units(self) -> int:
        """The number of tasks, steps, runs or wake-ups that the counts are divided by."""
        return self.count * self.together * (self.steps if self.unit == "step" else 1)


def _runs(name: str, unit: str, *, steps: int, together: int = 1, count: int = 1) -> Workload:
    return Workload("run", name, count, unit, slots=256, steps=steps, together=together)


def _values(name: str, *, steps: int) -> Workload:
    return Workload("run", name, 1, "step", steps=steps, app="value_workflows")


_ALL, _NO_AGENT = ("agent", "client", "redis"), ("client", "redis")

TASKS = {
    "enqueue": Workload("enqueue", "unserved", 60, counted=_NO_AGENT),
    "bulk": Workload("enqueue_many", "unserved", 1000, counted=_NO_AGENT),
    "async": Workload("enqueue_many", "noop", 640, queued=True),
    "options": Workload("enqueue_many", "options", 320, queued=True),
    "headers": Workload("enqueue_with_headers", "noop", 320, queued=True),
    "def": Workload("enqueue_many", "in_thread", 320, queued=True),
    "typed": Workload("enqueue_many", "typed", 96, queued=True),
    "call": Workload("call", "noop", 40, counted=_ALL),
    "result": Workload("result", "noop", 40, counted=_ALL),
    "async2": Workload("enqueue_many", "noop", 100, slots=2, queued=True),
    "process": Workload("enqueue_many", "isolated", 60, slots=2, queued=True),
    "async256": Workload("enqueue_many", "noop", 768, slots=256, queued=True),
}
WORKFLOWS = {
    "steps-async": _runs("local_async", "step", steps=20, together=50),
    "steps-def": _runs("local_def", "step", steps=20, together=50),
    "steps-dict": _runs("local_dict", "step", steps=20, together=10),
    "steps-alone": _runs("local_async", "step", steps=100),
    # So many steps that the start and the end of the run hardly count.
    "steps-long": _runs("local_async", "step", steps=500),
    "one-local": _runs("local_def", "run", steps=1, together=100),
    "one-remote": _runs("remote", "run", steps=1, together=100),
    "chain": _runs("remote", "run", steps=10, count=4),
    "fan-remote": _runs("fan_remote", "step", steps=200),
    "fan-local": _runs("fan_local", "step", steps=200),
    # An update to a parked run with a long journal, on an agent that has never seen the run and on one that has.
    # The name is the run's ID.
    "wake-first": Workload("wake", "unseen", 1, "wake", slots=256, steps=1000),
    "wake-again": Workload("wake", "seen", 2, "wake", slots=256, steps=1000),
}
VALUES = {
    "step-model": _values("step_model", steps=10),
    "step-rows-null": _values("step_rows", steps=5),
    "step-text-1m": _values("step_text", steps=4),
    "step-new-text": _values("step_new_text", steps=4),
    "call-model": _values("call_model", steps=10),
    "call-rows-100k": _values("call_rows", steps=4),
    "chat-400": _values("long_chat", steps=8),
}
#: Whole processes, which `startup` counts. The name is the process's role.
STARTS = {
    "start-script": Workload("start", "client", 1, "start"),
    "start-worker": Workload("start", "worker", 1, "start"),
}
WORKLOADS = TASKS | WORKFLOWS | VALUES | STARTS
GROUPS = {"tasks": TASKS, "workflows": WORKFLOWS, "values": VALUES, "starts": STARTS}
