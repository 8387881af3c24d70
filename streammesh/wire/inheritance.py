"""The table of what started work inherits from the task, step, message or run that starts it.

Python code applies a rule with `lineage.inherited`. In a Lua script, the linker replaces ``INHERITS.<NAME>`` with the
rule, and `lua/lib/inheritance.lua` applies it. The manual prints the table, and `tests/contract` tests every row.

Priority and durability never pass. The key never passes through a client, because a task may hold its key's only slot
while it waits for the work that it has started.
"""

from __future__ import annotations

from typing import NamedTuple

from streammesh.wire.gateway_calls import UNINHERITED_HEADERS
from streammesh.wire.reserved_entry_fields import BIDDERS


class Rule(NamedTuple):
    """One row. ``hops`` is added to the starter's hop count, and None starts a new flow."""

    work: str
    headers: bool
    hops: int | None
    deadline: bool
    key: bool

    @property
    def trace(self) -> bool:
        """Whether the work is part of the starter's trace."""
        return self.hops is not None

    def lua(self) -> str:
        """Return the rule as a Lua table."""
        members = (f"{name} = {str(value).lower()}" for name, value in zip(self._fields[1:], self[1:], strict=True))
        return "{" + ", ".join(members).replace("none", "nil") + "}"


# fmt: off
#                   started work                                                          headers hops deadline key
ENQUEUE      = Rule("`mesh.enqueue`, `enqueue_many`",                                     True,  0,    True,  False)
CALL         = Rule("`mesh.call`, `map`, `request`, `auction`, `vote`, `collect`",        True,  1,    True,  False)
START        = Rule("`mesh.start`, `send`, `broadcast`, `publish`",                       True,  1,    False, False)
# `erase` would delete shared work together with the first customer who has asked for it.
SHARED_TASK  = Rule("`mesh.enqueue` with `unique=` or `debounce=`",                       False, 0,    True,  False)
SHARED_CALL  = Rule("`mesh.call` with `unique=` or `debounce=`",                          False, 1,    True,  False)
SHARED_RUN   = Rule("`mesh.start` with `signals=`",                                       False, 1,    False, False)
# A run that reaches its deadline cancels its work instead.
RUN_CALL     = Rule("`run.call`, `map`",                                                  True,  1,    False, False)
RUN_CHILD    = Rule("`run.child`, `start_child`, `auction`, `vote`, `collect`",           True,  1,    False, True)
AUCTIONED    = Rule("An auction's task, from its auction",                                True,  0,    True,  True)
VOTER        = Rule("A role's task or run, or a voter, from its vote",                    True,  0,    False, True)
FAILURE      = Rule("A failure task, from the failed task",                               True,  0,    False, True)
OUTBOX       = Rule("A row of an SQL outbox",                                             True,  None, False, False)
NEW_FLOW     = Rule("Any work inside `new_flow()`",                                       False, None, False, False)
FROM_BATCH   = Rule("Any work that a batch handler starts",                               False, None, False, False)
# fmt: on

RULES = {name: rule for name, rule in globals().items() if isinstance(rule, Rule)}

#: These describe one task, so the work that its code starts does not inherit them.
OWN_HEADERS = UNINHERITED_HEADERS | {
    BIDDERS,
    "schedule",
    "occurrence",
    *(f"failure.{name}" for name in ("task", "capability", "reason", "error")),
}
