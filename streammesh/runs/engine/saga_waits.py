"""Makes a saga's compensations wait for the unfinished work of its block.

The block's calls, steps and children may still take effect, and their asyncio tasks may register compensations. A child
that a block awaits is part of the block, so it stops its own work and waits for it before it fails or is cancelled.
The journal shows such a wait as a mark and a timer, and only if there is something to wait for.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Iterator
from functools import partial

from streammesh.runs.engine.commands import Commands
from streammesh.runs.engine.lifecycle import BlockWait, OpenSaga
from streammesh.runs.engine.saga_blocks import TaskPosition

#: The longest wait. A child may be paused or stuck, and a task may have no agent.
MAX_WAIT_S = 300
_END_MARK = "end waits"


async def wait_for_block(commands: Commands, saga: OpenSaga, start: TaskPosition, *, compensates: bool) -> None:
    """Wait for the work of the block that began at ``start``. Stopped children matter only if it ``compensates``."""
    loop, lifecycle = commands.loop, commands.lifecycle
    wait = BlockWait(saga, start, loop.now + MAX_WAIT_S)
    # The saga waits for its stopped tasks by itself.
    ignored = lifecycle.given_up - lifecycle.stopping.keys() if compensates else lifecycle.given_up
    if not any(_unfinished(commands, wait, ignored)):
        return
    if commands.mark_from_here(f"undo waits {loop.scope.path}"):
        ended = loop.create_future()
        _begin(commands, wait, lambda: None if ended.done() else ended.set_result(None))
        try:
            await ended
        except asyncio.CancelledError:
            _end(commands, wait)
            raise


def advance_waits(commands: Commands) -> bool:
    """End a wait whose work has ended, or begin the wait at the end of a child. Return False if there is none."""
    if commands.loop.closed or commands.broken:
        return False
    if ended := [wait for wait in commands.lifecycle.waits if not any(_unfinished(commands, wait))]:
        # The compensations of an inner saga are work of the blocks around it.
        commands.loop.drive(partial(_end, commands, max(ended, key=lambda wait: len(wait.start.task))))
        return True
    return commands.cursor.start.in_saga and _END_MARK not in commands.cursor.marks and _hold_end(commands)


def _hold_end(commands: Commands) -> bool:
    loop, lifecycle, root = commands.loop, commands.lifecycle, commands.lifecycle.root
    if not (root and lifecycle.done and (root.cancelled() or root.exception())) or lifecycle.again:
        return False
    wait = BlockWait(None, TaskPosition("", 0, 0), loop.now + MAX_WAIT_S)
    if not (lifecycle.unstopped or any(_unfinished(commands, wait))):
        return False

    def stop_work() -> None:
        lifecycle.held = True
        if commands.mark(_END_MARK):
            for path, target in lifecycle.unstopped.items():
                lifecycle.stopping[path] = ()
                commands.effect("stop", path, target)
            lifecycle.cancel_other_tasks()
        else:
            lifecycle.held = False

    loop.drive(stop_work)
    if lifecycle.held:
        loop.drive(partial(_begin, commands, wait, partial(setattr, lifecycle, "held", False)))
    return True


def _unfinished(commands: Commands, wait: BlockWait, ignored: Container[str] = ()) -> Iterator[str]:
    """Yield the paths of the commands that keep ``wait`` from ending."""
    lifecycle, saga = commands.lifecycle, wait.saga
    for path, sagas in lifecycle.stopping.items():
        if path not in ignored and (saga is None or saga in sagas):
            yield path
    sleeps = (path for path, timer in commands.timers.items() if timer.when() < wait.until)
    for paths in (commands.pending, sleeps):
        for path in paths:
            task = lifecycle.work.get(path)
            if task is not None and path not in ignored and (saga is None or wait.start.covers(task)):
                yield path


def _begin(commands: Commands, wait: BlockWait, resume: Callable[[], object]) -> None:
    wait.resume, wait.timer = resume, commands.loop.call_later(MAX_WAIT_S, _give_up, commands, wait)
    commands.lifecycle.waits.append(wait)


def _give_up(commands: Commands, wait: BlockWait) -> None:
    paths = [*dict.fromkeys(_unfinished(commands, wait))]
    message = f"stopped waiting for {', '.join(paths[:5])} after {MAX_WAIT_S} s, so compensations may overlap that work"
    commands.loop.call_exception_handler({"message": message})
    # The sagas around this one must not wait for the same work again.
    for path in paths:
        commands.lifecycle.work.pop(path, None)
        commands.lifecycle.stopping.pop(path, None)
    _end(commands, wait)


def _end(commands: Commands, wait: BlockWait) -> None:
    if wait.timer is not None and wait in commands.lifecycle.waits:
        commands.lifecycle.waits.remove(wait)
        wait.timer.cancel()
        wait.resume()
