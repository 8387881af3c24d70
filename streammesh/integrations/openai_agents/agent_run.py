"""The adapter's state during one call of `run_agent`."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

import agents

from streammesh import Run
from streammesh.errors import StepFailed
from streammesh.integrations.llm.retries import ToolRetries
from streammesh.integrations.llm.retry_keys import RetryKeys

_current: ContextVar[AgentRun] = ContextVar("streammesh_agent_run")


@dataclasses.dataclass(slots=True)
class AgentRun:
    """One agent run, and its latest model request."""

    tool_retries: ToolRetries
    #: The paths of the request's attempts, until a tool is called.
    paths: list[str] = dataclasses.field(default_factory=list)
    answered: bool = False
    instructions: str | None = None
    #: Returns the request's input as a string.
    key: Callable[[], str] = str
    keys: RetryKeys = dataclasses.field(default_factory=RetryKeys)
    #: By tool call ID: the notes of approvals, which only the model sees.
    notes: dict[str, str] = dataclasses.field(default_factory=dict)

    @staticmethod
    def current() -> AgentRun:
        """Return the innermost agent run, or an empty one."""
        return _current.get(None) or AgentRun(ToolRetries(0))

    @contextmanager
    def entered(self, run: Run) -> Iterator[None]:
        """Make this the current agent run. A retry of the run repeats a request that failed or got a bad answer."""
        token = _current.set(self)
        try:
            yield
        except Exception as error:
            invalid = isinstance(error, agents.ModelBehaviorError | agents.ModelRefusalError | agents.ModelTimeoutError)
            failure = error if isinstance(error, StepFailed) else error.__cause__
            if failure.path in self.paths if isinstance(failure, StepFailed) else invalid:
                run.blame(error, *self.paths)
            raise
        finally:
            # The coroutines of a parked run may be closed in another context.
            with suppress(ValueError):
                _current.reset(token)
