"""The kinds of work. Each says how to declare its handler, and how to start one job.

To add a kind, write its `start` function below ``@kind``. Every promise then runs for it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from streammesh import Agent, Message, Run
from streammesh.errors import StepFailed, TooFewAnswers
from tests.contract import handlers

if TYPE_CHECKING:
    from tests.contract.lab import Lab, Setup

AGENT = "worker"


def declare_task(agent: Agent, setup: Setup, **options: Any) -> Any:
    if setup.injects:
        agent.lifespan(handlers.open_catalog, isolation=options.get("isolation"))
    function = handlers.task_with_catalog if setup.injects else handlers.task
    return agent.capability("job", **setup.options, **options)(function)


@dataclass(frozen=True)
class Kind:
    """``start(lab, payload, **options)`` returns the caller's handle, or None if only the task's ID gives one.

    Its options are ``headers``, ``key``, ``deadline``, ``attempt_timeout`` and ``retry_limit``.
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
    #: The task's state after an error, and after its deadline.
    fails_as: str = "dead"
    expires_as: str = "expired"


KINDS: list[Kind] = []


def kind(name: str, about: str, **details: Any) -> Callable:
    return lambda start: KINDS.append(Kind(name, about, start, **details)) or start


@kind("plain", "`mesh.enqueue`")
async def enqueue(lab: Lab, payload: dict, **options: Any) -> Any:
    return await lab.mesh.enqueue("job", payload, id=lab.new_id(), **options)


@kind("routed", "`mesh.enqueue` with `to=`, `strategy=` or `affinity=`", takes_limits=False)
async def route(lab: Lab, payload: dict, **options: Any) -> Any:
    return await enqueue(lab, payload, affinity="ada", **options)


@kind("auction", "`mesh.auction`")
async def auction(lab: Lab, payload: dict, **options: Any) -> Any:
    return await lab.mesh.auction("job", payload, id=lab.new_id(), window=30, confirm=30, **options)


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
async def schedule(lab: Lab, payload: dict, **options: Any) -> None:
    first = await lab.clock.now() + timedelta(seconds=10)
    made = await lab.mesh.schedule(lab.new_id(), task="job", input=payload, every=10**7, start=first, **options)
    lab.schedules.append(made)
    await lab.clock.jump(seconds=10)


def declare_subscriber(agent: Agent, setup: Setup) -> None:
    agent.topic("jobs")(declare_task(agent, setup))


@kind("topic", "the task that `@agent.topic` starts for a message", declare=declare_subscriber)
async def publish(lab: Lab, payload: dict, **options: Any) -> None:
    await lab.mesh.publish("jobs", payload, **options)


def declare_failure_hook(agent: Agent, setup: Setup) -> None:
    declare_task(agent, setup)

    @agent.capability("doomed", on_failure="job")
    async def doomed(job: dict) -> None:
        raise OSError("the disk is full")


@kind("failure", "the task that `on_failure=` starts", declare=declare_failure_hook)
async def fail(lab: Lab, payload: dict, **options: Any) -> None:
    await lab.mesh.enqueue("doomed", payload, id=lab.new_id(), **options)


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
async def commit(lab: Lab, payload: dict, *, deadline: float | None = None, **options: Any) -> None:
    engine, db = database(lab.folder)
    if deadline:
        options["deadline"] = await lab.clock.now() + timedelta(seconds=deadline)
    with engine.begin() as connection:
        db.outbox(connection).enqueue("job", payload, id=lab.new_id(), **options)


def in_a_run(call: Callable[..., Awaitable[Any]], declare: Callable = declare_task) -> Callable:
    """Declare the handler, and a workflow that awaits ``call``. The run's result is the type of that call's error."""

    def declare_both(agent: Agent, setup: Setup) -> None:
        declare(agent, setup)

        @agent.workflow("caller")
        async def caller(run: Run, payload: dict, key: str | None, deadline: float | None, policy: dict) -> str:
            try:
                await call(run, payload, key, deadline, **policy)
            except StepFailed as error:
                run.set_status(cause=[error.cause_type, error.cause_data])
                return error.error_type
            except TooFewAnswers as error:
                return error.refused.get(AGENT, "").partition(":")[0]
            return ""

    return declare_both


async def start_run(lab: Lab, payload: dict, *, key: Any = None, deadline: Any = None, **options: Any) -> Any:
    policy = {name: options.pop(name) for name in options.keys() & {"attempt_timeout", "retry_limit"}}
    input = {"payload": payload, "key": key, "deadline": deadline, "policy": policy}
    id = f"{key}:{lab.new_id()}" if key else lab.new_id()
    return await lab.mesh.start("caller", input, id=id, key=key, **options)


async def call(run: Run, payload: dict, key: str | None, deadline: float | None, **policy: Any) -> None:
    await run.call("job", payload, key=key, deadline=deadline, **policy)


async def call_for_bids(run: Run, payload: dict, key: str | None, deadline: float | None) -> None:
    await run.auction("job", payload, window=30, confirm=30, deadline=deadline)


async def collect(run: Run, payload: dict, key: str | None, deadline: float | None) -> None:
    await run.collect("job", payload, roles=[AGENT], **({"timeout": deadline} if deadline else {}))


def declare_role(agent: Agent, setup: Setup) -> None:
    if setup.injects:
        agent.lifespan(handlers.open_catalog)
    agent.on("job", **setup.options)(handlers.answer_with_catalog if setup.injects else handlers.answer)


kind("run's task", "`run.call`", declare=in_a_run(call))(start_run)
kind("run's auction", "`run.auction`", declare=in_a_run(call_for_bids))(start_run)
kind(
    "role",
    "an answer to `run.collect(roles=…)`",
    declare=in_a_run(collect, declare_role),
    capability=f"streammesh.{AGENT}.on.job",
    expires_as="cancelled",
)(start_run)


def declare_role_workflow(agent: Agent, setup: Setup) -> None:
    if setup.injects:
        agent.lifespan(handlers.open_catalog)
    options = dict(setup.options)
    # A workflow's retries are those of its steps.
    step = partial(Run.step, retries=options.pop("retries", 0))

    @agent.on("job", **options)
    async def answer(run: Run, message: Message) -> str:
        function = handlers.step_with_catalog if setup.injects else handlers.step
        return await step(run, function, message.payload["job"], run.id, dict(message.headers))


kind(
    "role's run",
    "an answer of a role that is a workflow. Its task waits for a run, whose step does the work",
    declare=in_a_run(collect, declare_role_workflow),
    capability=f"streammesh.{AGENT}.on.job",
    is_run=True,
    fails_as="failed",
    expires_as="cancelled",
)(start_run)
