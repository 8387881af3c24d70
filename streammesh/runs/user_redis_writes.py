"""Implements `Run.redis`: validates the writes that a workflow commits together with its journal.

The allowed commands must match the list in ``lua/run_commit.lua``, which also has each command's key type.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from enum import Enum
from functools import partial
from typing import Any

from streammesh.errors import InvalidPayload
from streammesh.runs.engine.call_digest import value_digest
from streammesh.runs.engine.commands import Commands
from streammesh.runs.engine.cpython.asyncio_tasks import cancel_again, take_cancellation
from streammesh.runs.engine.input_digest import digested
from streammesh.runs.engine.outbox import Effect
from streammesh.serialization import codec

#: Commands that write only the key in their first argument, and whose reply can be stored as JSON.
_NAMES = """
SET SETNX SETEX PSETEX APPEND INCR INCRBY INCRBYFLOAT DECR DECRBY HSET HSETNX HDEL HINCRBY HINCRBYFLOAT LPUSH RPUSH LREM
LTRIM SADD SREM ZADD ZINCRBY ZREM XADD DEL EXPIRE PEXPIRE PERSIST
"""
COMMANDS = frozenset(_NAMES.split())
#: The limits of one call, and the maximum number of arguments of one command.
MAX_WRITES, MAX_BYTES, MAX_ARGUMENTS = 100, 256 * 1024, 1000


async def write(commands: Commands, prefix: str, writes: Sequence[Sequence[Any]]) -> list[Any]:
    """Commit writes to keys that begin with ``prefix``, and return their replies; see `Run.redis`."""
    words, task = checked(writes, prefix), asyncio.current_task()
    await take_cancellation(commands.mark)
    path = commands.path("redis")
    # Omit the mesh name, because a journal can be replayed in another mesh.
    portable = [word.replace(prefix, "") for word in words]
    given = digested(portable)
    commands.identify(path, "step", "redis", given, partial(value_digest, portable))
    after = commands.cursor.consumed
    effect = Effect("redis", path, (after, codec.encode(given)[1:-1], *words), after)
    if commands.issue("step", "redis", given, effect, path):
        # The commit writes the record itself, with the replies.
        commands.outbox.records.pop()
    future = commands.pending[path] = commands.loop.create_future()
    cancelled = False
    while not future.done():
        try:
            await asyncio.wait({future})
        except asyncio.CancelledError:
            # The commit cannot be cancelled.
            cancelled = True
    if cancelled and task is not None:
        cancel_again(task, commands.mark)
    replies: list[Any] = future.result()
    return replies


def checked(writes: Sequence[Sequence[Any]], prefix: str) -> list[str]:
    """Flatten ``writes`` for `run_commit`: their count, then each write's length and arguments.

    Raises InvalidPayload for an unsupported command, a key without ``prefix``, or a value that is not a string or
    number.
    """
    if not 0 < len(writes) <= MAX_WRITES:
        raise InvalidPayload(
            f"run.redis takes 1 to {MAX_WRITES} writes, such as ('SET', run.key('stock'), 5); it got {len(writes)}"
        )
    flat = [str(len(writes))]
    for write in writes:
        words = _words(write, prefix)
        flat += (str(len(words)), *words)
    size = sum(len(word.encode()) for word in flat)
    if size > MAX_BYTES:
        raise InvalidPayload(
            f"the writes of this run.redis call have {size} bytes, but the limit is {MAX_BYTES}; write large values "
            "from a step instead"
        )
    return flat


def _words(write: Sequence[Any], prefix: str) -> list[str]:
    """Validate one write, and return its command name, key and arguments."""
    if isinstance(write, str | bytes) or len(write) < 2:
        raise InvalidPayload(f"invalid write {write!r}: expected a tuple such as ('SET', run.key('stock'), 5)")
    name, key = _argument(write[0]).upper(), write[1]
    if name not in COMMANDS:
        raise InvalidPayload(
            f"run.redis does not support the command {name}; the supported commands are: {' '.join(sorted(COMMANDS))}"
        )
    if not isinstance(key, str) or not key.startswith(prefix) or key == prefix:
        raise InvalidPayload(
            f"run.redis cannot write the key {key!r}, because it writes only keys under the prefix {prefix!r}; build "
            "the key with run.key(name)"
        )
    if name == "DEL" and len(write) > 2:
        raise InvalidPayload("DEL takes only one key in run.redis; use a separate DEL for each key")
    words = [name, key, *(_argument(value) for value in write[2:])]
    if len(words) > MAX_ARGUMENTS:
        raise InvalidPayload(
            f"the {name} command has {len(words)} arguments including its name, but the limit is {MAX_ARGUMENTS}; "
            "split it into several writes"
        )
    return words


def _argument(value: Any) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise InvalidPayload(
            f"run.redis takes strings and numbers, got {value!r}; encode the value, for example as JSON"
        )
    if value != value:
        raise InvalidPayload("run.redis cannot write NaN; use a string, or delete the key")
    text = str(value.value if isinstance(value, Enum) else value)
    try:
        text.encode()
    except UnicodeEncodeError:
        raise InvalidPayload(
            f"run.redis cannot write {text[:80]!r}, because the string is not valid UTF-8; escape it first, for "
            "example with json.dumps(…)"
        ) from None
    return text
