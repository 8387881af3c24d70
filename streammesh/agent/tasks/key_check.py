"""Refuses a task before it starts if this agent lacks an encryption key for it.

If the handler found out, each new attempt would repeat whatever the handler had done until then.
The agent's card lists the tasks and runs that wait, by name, for `doctor` and the metrics.
"""

from __future__ import annotations

import logging
import time
from functools import lru_cache

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.declarations.signature import returns_encrypted
from streammesh.handlers.handler import Handler
from streammesh.registry.missing_keys import FIELD, write_missing_keys
from streammesh.runtime.encryption_keys import MissingKey, ciphers, usable_key_ids
from streammesh.runtime.guarded_call import Raised
from streammesh.runtime.task_control_exceptions import Refuse
from streammesh.serialization import codec
from streammesh.serialization.ciphertext import key_ids_in_json

#: How long the card shows a refusal. Waiting work is offered again after at most 30 s.
VISIBLE_S = 60.0
MAX_LISTED = 20

#: By agent and then by capability or workflow: the reason, monotonic time and usable keys of the last refusal.
_refusals: dict[str, dict[str, tuple[str, float, frozenset[str]]]] = {}

_log = logging.getLogger("streammesh.agent")


def check_keys(agent: str, handler: Handler, claim: TaskClaim) -> None:
    """Raise Raised with a Refuse if the handler could not reveal its arguments, or encrypt its result."""
    needed = set[str]()
    if handler.takes.encrypted:
        payload = codec.decode_own(claim.fetched) if claim.fetched else claim.payload
        needed = key_ids_in_json(codec.encode_unchecked([part for *_, part in handler.takes.encrypted_parts(payload)]))
    if needed or returns_encrypted(handler.function):
        try:
            ciphers(needed)
        except MissingKey as error:
            warn_of_missing_key(agent, claim.capability, str(error))
            raise Raised(Refuse(str(error))) from None


def warn_of_missing_key(agent: str, name: str, reason: str) -> None:
    """Show on the agent's card why the work of a capability or workflow waits, and log it once."""
    _refusals.setdefault(agent, {})[name] = reason, time.monotonic(), usable_key_ids()
    log_missing_key(agent, name, reason)


@lru_cache(256)
def log_missing_key(agent: str, name: str, reason: str) -> None:
    _log.warning("agent=%s leaves work of %s waiting: %s", agent, name, reason)


def missing_key_fields(agent: str) -> dict[str, str]:
    """Return the card's field for recent refusals, unless a key has been added since. Runs on the heartbeat thread."""
    if (refusals := _refusals.get(agent)) is None:
        return {}
    since = time.monotonic() - VISIBLE_S
    recent = [(name, reason, had) for name, (reason, at, had) in refusals.copy().items() if at > since]
    waiting = [(name, reason) for name, reason, had in recent if usable_key_ids() <= had]
    return {FIELD: write_missing_keys(waiting[:MAX_LISTED])}


def forget_missing_keys(agent: str) -> None:
    """Forget an agent that has stopped, because an agent of another mesh may get the same ID."""
    _refusals.pop(agent, None)
