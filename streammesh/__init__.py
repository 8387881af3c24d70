"""streammesh: durable tasks and runs for plain Python processes, on nothing but Redis Streams.

General layout, from the ground up; imports only go down:

    errors health                     every error; the readiness probe
    wire                              everything that stands on the wire: keys, names, JSON, times, errors in words
    functions                         the border to users' functions: what they take, raise and give back
    store gossip                      the door to the server, with lua/, every change of state; gossip, a pure protocol
    registry messaging                who is here; messages and topics
    tasks voting scheduling gates     one wing for each kind of thing in the server
    auctions routing                  work for the best bidder; which agent gets a request
    runs                              durable workflows; runs/engine is the pure replay
    inspection client                 read-only looks; the client `Mesh`
    handlers sync                     declared handlers and their processes; the client for plain scripts
    rq agent                          RQ beside the mesh; the worker process
    web                               the console in the browser
    testing cli                       the pytest plugin; the command line

The names below are loaded when they are first used, so that `streammesh --version` need not wait for a Redis client.
"""

import typing as _typing
from importlib import import_module as _import_module

if _typing.TYPE_CHECKING:
    from streammesh import errors
    from streammesh.agent.agent import Agent
    from streammesh.agent.processing.refused_tasks import Load
    from streammesh.auctions.auctions import Auction
    from streammesh.auctions.bid import Bid, BidderAnswer, CallForBids, Refusal
    from streammesh.auctions.record import AuctionRecord
    from streammesh.client.mesh import Mesh
    from streammesh.errors import MeshError
    from streammesh.functions.remote_functions import remote_capability, remote_workflow
    from streammesh.functions.signature import injected
    from streammesh.functions.task_control_exceptions import Defer, Refuse, Reject, Retry, Throttled
    from streammesh.handlers.around import Work
    from streammesh.handlers.context import TaskContext
    from streammesh.messaging.message import Message
    from streammesh.messaging.topics import Subscription
    from streammesh.registry.agent_info import AgentInfo
    from streammesh.registry.membership_events import Membership
    from streammesh.runs.brainstorming import solve
    from streammesh.runs.handle import RunHandle
    from streammesh.runs.inbox import Question
    from streammesh.runs.record import RunRecord, RunState
    from streammesh.runs.run import Run
    from streammesh.scheduling.record import ScheduleRecord
    from streammesh.scheduling.schedules import Schedule
    from streammesh.tasks.chunks import Chunk, Restarted
    from streammesh.tasks.dead_letters import DeadLetter
    from streammesh.tasks.handle import Task
    from streammesh.tasks.record import TaskRecord, TaskState
    from streammesh.voting.ballot import Ballot, Veto
    from streammesh.voting.decision import Decision
    from streammesh.voting.record import Recount, VoteRecord
    from streammesh.voting.scatter_gather import Collected
    from streammesh.wire.deduplication import Debounce, Unique
    from streammesh.wire.lineage import new_flow

__all__ = [
    "Agent",
    "AgentInfo",
    "Auction",
    "AuctionRecord",
    "Ballot",
    "Bid",
    "BidderAnswer",
    "CallForBids",
    "Chunk",
    "Collected",
    "DeadLetter",
    "Debounce",
    "Decision",
    "Defer",
    "Load",
    "Membership",
    "Mesh",
    "MeshError",
    "Message",
    "Question",
    "Recount",
    "Refusal",
    "Refuse",
    "Reject",
    "Restarted",
    "Retry",
    "Run",
    "RunHandle",
    "RunRecord",
    "RunState",
    "Schedule",
    "ScheduleRecord",
    "Subscription",
    "Task",
    "TaskContext",
    "TaskRecord",
    "TaskState",
    "Throttled",
    "Unique",
    "Veto",
    "VoteRecord",
    "Work",
    "errors",
    "injected",
    "new_flow",
    "remote_capability",
    "remote_workflow",
    "solve",
]

__version__ = "0.1.0"

#: Public name -> the module that it comes from.
_HOMES = {
    "Agent": "agent.agent",
    "AgentInfo": "registry.agent_info",
    "Auction": "auctions.auctions",
    "AuctionRecord": "auctions.record",
    "Ballot": "voting.ballot",
    "Bid": "auctions.bid",
    "BidderAnswer": "auctions.bid",
    "CallForBids": "auctions.bid",
    "Chunk": "tasks.chunks",
    "Collected": "voting.scatter_gather",
    "DeadLetter": "tasks.dead_letters",
    "Debounce": "wire.deduplication",
    "Decision": "voting.decision",
    "Defer": "functions.task_control_exceptions",
    "Load": "agent.processing.refused_tasks",
    "Membership": "registry.membership_events",
    "Mesh": "client.mesh",
    "MeshError": "errors",
    "Message": "messaging.message",
    "Question": "runs.inbox",
    "Recount": "voting.record",
    "Refusal": "auctions.bid",
    "Refuse": "functions.task_control_exceptions",
    "Reject": "functions.task_control_exceptions",
    "Restarted": "tasks.chunks",
    "Retry": "functions.task_control_exceptions",
    "Run": "runs.run",
    "RunHandle": "runs.handle",
    "RunRecord": "runs.record",
    "RunState": "runs.record",
    "Schedule": "scheduling.schedules",
    "ScheduleRecord": "scheduling.record",
    "Subscription": "messaging.topics",
    "Task": "tasks.handle",
    "TaskContext": "handlers.context",
    "TaskRecord": "tasks.record",
    "TaskState": "tasks.record",
    "Throttled": "functions.task_control_exceptions",
    "Unique": "wire.deduplication",
    "Veto": "voting.ballot",
    "VoteRecord": "voting.record",
    "Work": "handlers.around",
    "injected": "functions.signature",
    "new_flow": "wire.lineage",
    "remote_capability": "functions.remote_functions",
    "remote_workflow": "functions.remote_functions",
    "solve": "runs.brainstorming",
}


def __getattr__(name: str) -> _typing.Any:
    if name == "errors":
        return _import_module("streammesh.errors")
    if name not in _HOMES:
        raise AttributeError(f"module 'streammesh' has no attribute {name!r}")
    value = globals()[name] = getattr(_import_module(f"streammesh.{_HOMES[name]}"), name)
    return value


def __dir__() -> list[str]:
    return [*__all__, "__version__"]
