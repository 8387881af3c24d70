"""One piece of work, as its caller and an operator see it: a task, a run or an update."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from streammesh import Restarted, RunHandle, Task
from streammesh.errors import MeshError, RunNotFound, UpdateFailed
from tests.support.eventually import eventually

if TYPE_CHECKING:
    from tests.contract.lab import Lab

ERROR_FIELDS = ("error_type", "cause_type", "cause_data", "attempts")
#: The ID of each update.
UPDATE = "request-1"


@dataclass
class Job:
    """A job that is a task. ``id`` is the caller's, and ``handle`` what it holds: a task, auction, run or nothing."""

    lab: Lab
    id: str
    payload: dict
    handle: Any
    #: The ID of an earlier task with the same payload.
    earlier: str = ""

    @property
    def name(self) -> str:
        return self.payload["job"]["name"]

    def starts(self) -> list[dict]:
        return [start for start in self.lab.events("start") if start["name"] == self.name]

    async def work(self) -> Any:
        """Wait for the job's task or run. A task's proxy in the shard of the limits does not count."""
        mesh, kind = self.lab.mesh, self.lab.kind
        # A role's task is in no queue while it waits for its run. With `until`, the list comes from a scan.
        until = datetime(2100, 1, 1, tzinfo=UTC) if kind.name == "role's run" else None

        marks = [f'"{field}":"{self.payload["job"][field]}"' for field in ("name", "text")]

        async def found() -> Task | None:
            for listed in await mesh.tasks(capability=kind.capability, until=until):
                if listed.id == self.earlier:
                    continue
                fields = (await mesh.task(listed.id).record()).fields
                if all(part in fields["payload"] for part in marks) and "forwarded=" not in fields.get("waiters", ""):
                    return mesh.task(listed.id)
            return None

        return await eventually(found, what=f"{self.name} has a task")

    async def record_key(self) -> str:
        return self.lab.mesh.keys.task((await self.work()).id)

    async def state(self) -> Any:
        return (await (await self.work()).record()).state

    async def ended(self) -> str:
        """Wait for the final state."""

        async def final() -> str:
            return state if (state := await self.state()).final else ""

        return await eventually(final, what=f"{self.name} has ended")

    async def started(self, times: int) -> None:
        """Wait for this many starts, and move the clock past the backoff between them."""

        async def is_reached() -> bool:
            if 0 < len(self.starts()) < times:
                await self.lab.clock.jump(seconds=1)
            return len(self.starts()) >= times

        await eventually(is_reached, what=f"{self.name} has started {times} times")

    async def cancel(self) -> None:
        # A run does not cancel a task that it shares.
        await (self.handle if self.handle and not self.lab.kind.is_shared else await self.work()).cancel()

    async def result(self, seconds: float = 30) -> Any:
        return await (self.handle or await self.work()).result(seconds)

    async def error(self) -> dict[str, Any]:
        """Wait for the caller's outcome, and return what it has learned about the handler's error."""
        seen = {}
        try:
            await self.result()
        except MeshError as error:
            seen = {name: getattr(error, name) for name in ERROR_FIELDS if hasattr(error, name)}
        return (await self.handle.status()).get("error", seen) if isinstance(self.handle, RunHandle) else seen

    async def error_type(self) -> str:
        return (await self.error()).get("error_type", "")

    async def progress(self) -> dict | None:
        if not self.lab.kind.is_run:
            return (await (await self.work()).record()).progress
        return dict(await self.lab.mesh.run(self.starts()[0]["id"]).status())

    async def chunks(self, *, discards: bool = True) -> list:
        """Read the stream to its end. As the manual says, a reader ``discards`` a step's chunks at `Restarted`."""
        to_run = isinstance(self.handle, RunHandle) and self.lab.kind.streams_to_run
        shown: list = []
        async with asyncio.timeout(30):
            async for part in (self.handle if to_run else await self.work()).stream():
                if not isinstance(part, Restarted):
                    shown.append(part)
                elif discards:
                    shown = [chunk for chunk in shown if chunk.step != part.step]
        return [chunk.value for chunk in shown]


class RunJob(Job):
    """A job that is the only step of the caller's run."""

    async def work(self) -> RunHandle:
        return self.handle

    async def record_key(self) -> str:
        return self.lab.mesh.keys.run((await self.work()).id)

    async def state(self) -> Any:
        return (await (await self.work()).head()).state


class ChildJob(RunJob):
    async def work(self) -> RunHandle:
        child = self.lab.mesh.run(f"{self.handle.id}:child")

        async def exists() -> Any:
            with suppress(RunNotFound):
                return await child.head()

        await eventually(exists, what=f"{self.name} has a run")
        return child


class UpdateJob(RunJob):
    """A job that is the only update of its run, which then ends."""

    async def result(self, seconds: float = 30) -> Any:
        return await self.handle.update("job", self.payload, id=UPDATE, timeout=seconds)

    async def state(self) -> Any:
        if (state := await super().state()) == "succeeded":
            try:
                await self.result()
            except UpdateFailed:
                return type(state).FAILED
        return state
