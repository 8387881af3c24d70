"""The kinds of work. Each says how to declare its handler, and how to start one job.

To add a kind, write its `start` function below ``@kind``. Every promise then runs for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from streammesh import Agent, Debounce, Message, Run
from streammesh.errors import ResultTimeout, StepFailed, TooFewAnswers, UpdateFailed
from tests.contract import handlers
from tests.contract.jobs import ERROR_FIELDS, UPDATE, ChildJob, Job, RunJob, UpdateJob
from tests.support.eventually import eventually

if TYPE_CHECKING:
    from tests.contract.lab import Lab, Setup

AGENT = "worker"
#: Seconds for which work waits until the clock is moved.
WAIT = 60


def declare_task(agent: Agent, setup: Setup, **options: Any) -> Any:
    if setup.injects:
        agent.lifespan(handlers.open_catalog, isolation=options.get("isolation"))
    function = handlers.task_with_catalog if setup.injects else handlers.task
    return agent.capability("job", **setup.options, **options)(function)


@dataclass(frozen=True)
class Kind:
    """``start(lab, id, payload, **options)`` returns the caller's handle, or None if only the task's ID gives one.

    Its options are ``headers``, ``key``, ``deadline``, ``attempt_timeout`` and ``retry_limit``.
    The job's own call uses ``lab.client``. Calls that prepare it use ``lab.mesh``.
    """

    name: str
    about: str
    start: Callable[..., Awaitable[Any]]
    declare: Callable[[Agent, Setup], object] = declare_task
    capability: str = "job"
    #: False if the kind cannot have a limit, so that its cells have no such variant.
    takes_limits: bool = True
    #: True if a run does the work. It has the limits, and the middleware wraps its step.
    is_run: bool = False
    #: True if the caller's handle is a run, whose stream usually has the job's chunks.
    has_run: bool = False
    streams_to_run: bool = True
    #: True if another caller has started the task, so that the job's caller only waits for it.
    is_shared: bool = False
    #: The hops between the caller and the handler.
    hops: int = 0
    #: The class of the handler's exception in an outage.
    raises: str = "Unavailable"
    job: type[Job] = Job
    #: The state after an error, and after its deadline.
    fails_as: str = "dead"
    expires_as: str = "expired"


KINDS: list[Kind] = []


def kind(name: str, about: str, **details: Any) -> Callable:
    return lambda start: KINDS.append(Kind(name, about, start, **details)) or start


@kind("plain", "`mesh.enqueue`")
async def enqueue(lab: Lab, id: str, payload: dict, **options: Any) -> Any:
    return await lab.client.enqueue("job", payload, id=id, **options)


@kind("routed", "`mesh.enqueue` with `to=`, `strategy=` or `affinity=`", takes_limits=False)
async def route(lab: Lab, id: str, payload: dict, **options: Any) -> Any:
    return await enqueue(lab, id, payload, affinity="ada", **options)


def renamed(payload: dict, name: str) -> dict:
    return {"job": payload["job"] | {"name": name}}


@kind("unique", "a call with `unique=` that joins another call's task")
async def join(lab: Lab, id: str, payload: dict, **options: Any) -> Any:
    await lab.mesh.enqueue("job", payload, id=f"{id}:first", unique=id, delay=WAIT, **options)
    task = await lab.client.enqueue("job", renamed(payload, "ignored"), id=f"{id}:second", unique=id, **options)
    await lab.clock.jump(seconds=WAIT)
    return task


@kind("debounced", "a call with `debounce=` that joins another call's task")
async def debounce(lab: Lab, id: str, payload: dict, **options: Any) -> Any:
    await lab.mesh.enqueue("job", renamed(payload, "ignored"), debounce=Debounce(WAIT, key=id))
    task = await lab.client.enqueue("job", payload, debounce=Debounce(WAIT, key=id), **options)
    await lab.clock.jump(seconds=WAIT)
    return task


@kind("auction", "`mesh.auction`", hops=1)
async def auction(lab: Lab, id: str, payload: dict, **options: Any) -> Any:
    return await lab.client.auction("job", payload, id=id, window=30, confirm=30, **options)


def declare_batch(agent: Agent, setup: Setup) -> None:
    if setup.injects:
        agent.lifespan(handlers.open_catalog)
    function = handlers.batch_with_catalog if setup.injects else handlers.batch
    agent.batch("job", size=2, wait=0.01, at_once=3, **setup.options)(function)


kind("batch", "a task of an `@agent.batch` handler", declare=declare_batch)(enqueue)


def declare_isolated(agent: Agent, setup: Setup) -> None:
    declare_task(agent, setup, isolation="process")


kind("isolated", 'a task of a handler with `isolation="process"`', declare=declare_isolated)(enqueue)


@kind("schedule", "an occurrence of `mesh.schedule(task=…)`")
async def schedule(lab: Lab, id: str, payload: dict, **options: Any) -> None:
    first = lab.schedules.setdefault(id, await lab.clock.now() + timedelta(seconds=WAIT))
    await lab.client.schedule(id, task="job", input=payload, every=10**7, start=first, **options)
    await lab.clock.jump(seconds=WAIT)


def declare_subscriber(agent: Agent, setup: Setup) -> None:
    agent.topic("jobs")(declare_task(agent, setup))


@kind("topic", "the task that `@agent.topic` starts for a message", declare=declare_subscriber, hops=1)
async def publish(lab: Lab, id: str, payload: dict, **options: Any) -> None:
    await lab.client.publish("jobs", payload, id=id, **options)


def declare_failure_hook(agent: Agent, setup: Setup) -> None:
    declare_task(agent, setup)

    @agent.capability("doomed", on_failure="job")
    async def doomed(job: dict) -> None:
        raise OSError("the disk is full")


@kind("failure", "the task that `on_failure=` starts", declare=declare_failure_hook)
async def fail(lab: Lab, id: str, payload: dict, **options: Any) -> None:
    await lab.client.enqueue("doomed", payload, id=id, **options)


@cache
def database(folder: Path) -> Any:
    from sqlalchemy import NullPool, create_engine

    from streammesh.sql import Database

    engine = create_engine(f"sqlite:///{folder}/shop.db", poolclass=NullPool)
    db = Database(engine)
    db.create_tables()
    return engine, db


def declare_relay(agent: Agent, setup: Setup) -> None:
    declare_task(agent, setup)
    agent.lifespan(database(Path(setup.folder))[1].relay)


@kind("outbox", "a task that is committed to an SQL outbox", declare=declare_relay)
async def commit(lab: Lab, id: str, payload: dict, *, deadline: float | None = None, **options: Any) -> None:
    engine, db = database(lab.folder)
    if deadline:
        options["deadline"] = await lab.clock.now() + timedelta(seconds=deadline)
    with engine.begin() as connection:
        db.outbox(connection).enqueue("job", payload, id=id, **options)


def declare_runs(agent: Agent, setup: Setup) -> tuple[Callable[[Run, dict], Awaitable[str]], dict]:
    """Return the workflow code that does a job in a local step, and the options that remain for the workflow."""
    if setup.injects:
        agent.lifespan(handlers.open_catalog)
    options = dict(setup.options)
    # A workflow's retries are those of its steps.
    retries = options.pop("retries", 0)
    function = handlers.step_with_catalog if setup.injects else handlers.step
    timeout = None if setup.kind == "role's run" else options.pop("timeout", None)

    async def work(run: Run, job: dict) -> str:
        if job["reports"]:
            run.set_status(done=1, total=2)
        async with asyncio.timeout(timeout):
            return await run.step(function, job, run.id, dict(run.headers), run.emit, retries=retries)

    return work, options


def report(run: Run, error: StepFailed | TooFewAnswers) -> None:
    """Show in the run's status what the workflow has learned from an error."""
    if isinstance(error, TooFewAnswers):
        run.set_status(error={"error_type": error.refused.get(AGENT, "").partition(":")[0]})
    else:
        run.set_status(error={name: getattr(error, name) for name in ERROR_FIELDS})


def in_a_run(call: Callable[..., Awaitable[Any]], declare: Callable = declare_task) -> Callable:
    """Declare the handler, and a workflow that awaits ``call``. It survives that call's error unless it is fatal."""

    def declare_both(agent: Agent, setup: Setup) -> None:
        declare(agent, setup)

        @agent.workflow("caller")
        async def caller(run: Run, payload: dict, key: str | None, deadline: float | None, options: dict) -> str | None:
            try:
                return await call(run, payload, key, deadline, **options)
            except (StepFailed, TooFewAnswers) as error:
                report(run, error)
                if payload["job"]["fatal"]:
                    raise
                return None

    return declare_both


def run_id(id: str, key: str | None) -> str:
    """The key selects a run's shard."""
    return f"{key}:{id}" if key else id


async def start_run(lab: Lab, id: str, payload: dict, *, key: Any = None, deadline: Any = None, **given: Any) -> Any:
    options = {name: given.pop(name) for name in given.keys() & {"attempt_timeout", "retry_limit", "unique"}}
    input = {"payload": payload, "key": key, "deadline": deadline, "options": options}
    return await lab.client.start("caller", input, id=run_id(id, key), key=key, **given)


def to_the_run(payload: dict) -> dict:
    return {"emit_to": "run"} if payload["job"]["reports"] else {}


async def call(run: Run, payload: dict, key: str | None, deadline: float | None, **options: Any) -> str:
    return await run.call("job", payload, key=key, deadline=deadline, **options, **to_the_run(payload))


async def call_to_join(run: Run, payload: dict, key: str | None, deadline: float | None, **options: Any) -> str:
    return await run.call("job", payload, key=key, deadline=deadline, **options)


async def call_for_bids(run: Run, payload: dict, key: str | None, deadline: float | None) -> str:
    return await run.auction("job", payload, window=30, confirm=30, deadline=deadline)


async def collect(run: Run, payload: dict, key: str | None, deadline: float | None) -> str:
    options = ({"timeout": deadline} if deadline else {}) | to_the_run(payload)
    return dict((await run.collect("job", payload, roles=[AGENT], **options)).responses)[AGENT]


async def call_child(run: Run, payload: dict, key: str | None, deadline: float | None) -> str:
    return await run.child("job", payload, id="child", deadline=deadline, **to_the_run(payload))


kind("run's task", "`run.call`", declare=in_a_run(call), has_run=True, hops=2)(start_run)


@kind(
    "run's unique",
    "a `run.call` with `unique=` that joins another caller's task",
    declare=in_a_run(call_to_join),
    has_run=True,
    is_shared=True,
    streams_to_run=False,
)
async def join_in_a_run(lab: Lab, id: str, payload: dict, *, on_conflict: str | None = None, **options: Any) -> Any:
    unique = run_id(id, options.get("key"))
    # Without an agent, the run could call only after the other task has ended. Its own call then creates the task.
    if lab.is_served:
        await lab.mesh.enqueue("job", payload, id=f"{unique}:first", unique=unique, delay=WAIT, **options)
    again = {"on_conflict": on_conflict} if on_conflict else {}
    run = await start_run(lab, id, payload, unique=unique, **options, **again)

    async def has_joined() -> bool:
        return any(record["what"] == "call" for record in await run.history())

    if lab.is_served:
        await eventually(has_joined)
        await lab.clock.jump(seconds=WAIT)
    return run


kind("run's auction", "`run.auction`", declare=in_a_run(call_for_bids), has_run=True, streams_to_run=False, hops=2)(
    start_run
)


def declare_role(agent: Agent, setup: Setup) -> None:
    if setup.injects:
        agent.lifespan(handlers.open_catalog)
    agent.on("job", **setup.options)(handlers.answer_with_catalog if setup.injects else handlers.answer)


def declare_role_workflow(agent: Agent, setup: Setup) -> None:
    work, options = declare_runs(agent, setup)

    @agent.on("job", **options)
    async def answer(run: Run, message: Message) -> str:
        return await work(run, message.payload["job"])


ROLE = {"capability": f"streammesh.{AGENT}.on.job", "has_run": True, "expires_as": "cancelled", "hops": 2}
kind("role", "an answer to `run.collect(roles=…)`", declare=in_a_run(collect, declare_role), **ROLE)(start_run)
kind(
    "role's run",
    "an answer of a role that is a workflow. Its task waits for a run, whose step does the work",
    declare=in_a_run(collect, declare_role_workflow),
    is_run=True,
    fails_as="failed",
    **ROLE,
)(start_run)


def declare_workflow(agent: Agent, setup: Setup) -> None:
    work, options = declare_runs(agent, setup)

    @agent.workflow(setup.workflow, **options)
    async def workflow(run: Run, job: dict) -> str:
        try:
            return await work(run, job)
        except StepFailed as error:
            report(run, error)
            raise


def declare_child(agent: Agent, setup: Setup) -> None:
    work, options = declare_runs(agent, setup)

    @agent.workflow(setup.workflow, **options)
    async def workflow(run: Run, job: dict) -> str:
        with own_rejection():
            return await work(run, job)


@contextmanager
def own_rejection() -> Iterator[None]:
    """Let workflow code raise a step's rejection itself. Other failures remain a `StepFailed`."""
    try:
        yield
    except StepFailed as error:
        if error.cause_type == "OutOfStock":
            raise handlers.OutOfStock("sold out", data=error.cause_data) from None
        raise


def declare_updates(agent: Agent, setup: Setup) -> None:
    work, options = declare_runs(agent, setup)

    @agent.workflow(setup.workflow, **options)
    async def workflow(run: Run) -> None:
        outcome = asyncio.get_running_loop().create_future()

        @run.update("job")
        async def update(job: dict) -> str:
            try:
                with own_rejection():
                    return await work(run, job)
            except StepFailed as error:
                if job["fatal"]:
                    # A handler's error is a final answer. Only a handler that the run's failure interrupts continues.
                    outcome.set_exception(error)
                    await asyncio.Event().wait()
                raise
            finally:
                if not outcome.done():
                    outcome.set_result(None)

        await outcome
        await run.updates_done()


NO_TASK = {"has_run": True, "is_run": True, "fails_as": "failed", "expires_as": "cancelled"}
kind(
    "child",
    "`run.child`",
    declare=in_a_run(call_child, declare_child),
    job=ChildJob,
    raises="StepFailed",
    hops=2,
    **NO_TASK,
)(start_run)


@kind("step", "`run.step`, with the options of its run", declare=declare_workflow, job=RunJob, hops=1, **NO_TASK)
async def start_step(lab: Lab, id: str, payload: dict, **options: Any) -> Any:
    return await lab.client.start("job", payload, id=run_id(id, options.get("key")), **options)


@kind(
    "update",
    "`RunHandle.update`, whose handler runs a step. It has the options of its run",
    declare=declare_updates,
    job=UpdateJob,
    raises="StepFailed",
    hops=1,
    **NO_TASK,
)
async def update(lab: Lab, id: str, payload: dict, **options: Any) -> Any:
    run = await lab.mesh.start("job", {}, id=run_id(id, options.get("key")), **options)
    # A quick agent may already have failed the update, which the job reads again later.
    with suppress(ResultTimeout, UpdateFailed):
        await lab.client.run(run.id).update("job", payload, id=UPDATE, timeout=0)
    return run
