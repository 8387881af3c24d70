"""Makes each operation of a session a step."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary

import agents
from agents.memory import is_openai_responses_compaction_aware_session

from streammesh import current_run
from streammesh.integrations.openai_agents.agent_run import AgentRun
from streammesh.integrations.openai_agents.errors import original_errors, unsupported
from streammesh.integrations.openai_agents.steps import step

#: For each SQLiteSession without a file: the writes that it has received.
_applied: WeakKeyDictionary[Any, set[UUID]] = WeakKeyDictionary()


class JournaledSession:
    """Makes each method of the ``Session`` protocol a step."""

    def __init__(self, session: Any) -> None:
        hosted = isinstance(session, agents.OpenAIConversationsSession)
        if hosted or is_openai_responses_compaction_aware_session(session):
            raise unsupported(type(session).__name__, "use another session, or pass conversation_id")
        self.session_id = session.session_id
        self.session_settings = getattr(session, "session_settings", None)
        self._session = session
        self._in_memory = isinstance(session, agents.SQLiteSession) and str(session.db_path) == ":memory:"
        for name in ("get_items", "add_items", "pop_item", "clear_session"):
            setattr(self, name, self._journaled(name))

    def _journaled(self, name: str) -> Callable[..., Awaitable[Any]]:
        @functools.wraps(getattr(self._session, name))  # the SDK inspects the signature
        async def call(*args: Any, **kwargs: Any) -> Any:
            run, write = current_run(), None
            if run is not None and self._in_memory and name != "get_items":
                with run.section("openai.sessions"):
                    write = run.uuid()

            async def invoke() -> Any:
                result = await getattr(self._session, name)(*args, **kwargs)
                if write is not None:
                    _applied.setdefault(self._session, set()).add(write)
                return result

            key = functools.partial(AgentRun.current().keys.of, self.session_id, args, kwargs)
            with original_errors():
                # As the step's state, a session that keeps its items in a list is restored in a replay.
                result = await step(f"session.{name}", invoke, retry_key=key, state=self._session)
            if run is not None and write is not None and write not in _applied.get(self._session, ()):
                # This is a replay, and the database that received the write is gone.
                with run.section("openai.sessions", inline_threads=True):
                    await invoke()
            return result

        return call
