"""Gives messages IDs that are the same in every replay. LangGraph would draw random ones."""

import copy
import dataclasses
import operator
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from langchain_core.messages import BaseMessage
from langgraph.constants import START
from langgraph.graph import add_messages
from langgraph.pregel._messages import ensure_message_ids
from langgraph.types import Command

from streammesh import current_run
from streammesh.integrations.langgraph.shared_objects import StateView
from streammesh.integrations.langgraph.values import Reader, Writer, image

_RANDOM_ID = re.compile(r"(lc_)?\w{8}-\w{4}-4\w{3}-\w{4}-\w{12}")


def with_message_ids(update: Any, channels: Mapping[str, Any]) -> Any:
    """Return an update whose messages have IDs. They are random in a step, which journals them."""
    if isinstance(update, Command):
        if isinstance(pairs := update.update, list | tuple) and "__root__" not in channels:
            return dataclasses.replace(update, update=[_stamped(pair, channels) for pair in pairs])
        return dataclasses.replace(update, update=with_message_ids(update.update, channels))
    if isinstance(update, list | tuple) and any(isinstance(item, Command) for item in update):
        return [with_message_ids(item, channels) for item in update]
    return _stamped((START, update), channels)[1]


def copied(update: Any, channels: Mapping[str, Any], view: StateView | None = None) -> Any:
    """Copy a value from workflow code, except for clients and the objects in ``view``, and give its messages IDs."""
    encoded = Writer(channels, view.references() if view else None, kept := list[Any]()).dump(update)
    reader = Reader(channels, lambda *path: view.follow(*path) if view and type(path[0]) is str else kept[path[0]])
    return with_message_ids(reader.value(encoded), channels)


def _stamped(write: Any, channels: Mapping[str, Any]) -> Any:
    ensure_message_ids(channels, writes := [write], input_run_id=run.uuid() if (run := current_run()) else None)
    return writes[0]


def with_stable_ids(channel: Any, on_reduce: Callable[[], None]) -> Any:
    """Return a channel that replaces the random IDs that its custom reducer draws, as by calling `add_messages`."""
    for name in ("operator", "reducer"):
        if (reducer := getattr(channel, name, operator.add)) not in (operator.add, add_messages):
            setattr(channel := copy.copy(channel), name, partial(_reduced, reducer, on_reduce))
    return channel


def _reduced(reducer: Callable[[Any, Any], Any], on_reduce: Callable[[], None], left: Any, right: Any) -> Any:
    on_reduce()
    known, given, run = {message.id for message in messages_in(left)}, image(right), current_run()
    for message in messages_in(result := reducer(left, right)):
        if run and (id := message.id) not in known and _RANDOM_ID.fullmatch(id or "") and id.encode() not in given:
            message.id = str(run.uuid())
    return result


def messages_in(value: Any) -> list[Any]:
    if isinstance(value, list | dict):
        return [found for item in (value.values() if isinstance(value, dict) else value) for found in messages_in(item)]
    return [value] if isinstance(value, BaseMessage) else []
