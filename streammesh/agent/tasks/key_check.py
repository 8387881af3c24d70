"""Refuses a task before it starts if this agent lacks an encryption key for it.

If the handler found out, each new attempt would repeat whatever the handler had done until then.
"""

from __future__ import annotations

import logging
from functools import lru_cache

from streammesh.agent.claiming.claimed_entry import TaskClaim
from streammesh.declarations.signature import returns_encrypted
from streammesh.handlers.handler import Handler
from streammesh.runtime.encryption_keys import MissingKey, ciphers
from streammesh.runtime.guarded_call import Raised
from streammesh.runtime.task_control_exceptions import Refuse
from streammesh.serialization import codec
from streammesh.serialization.ciphertext import key_ids_in_json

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


@lru_cache(256)
def warn_of_missing_key(agent: str, name: str, reason: str) -> None:
    """Log once why the work of a capability or workflow waits."""
    _log.warning("agent=%s leaves work of %s waiting: %s", agent, name, reason)
