"""One row for each Lua script: how its writes are confirmed, and what it does on a full server.

If a write misses the durability level:

- raise: The call raises Unconfirmed. Each call of a user or operator that changes work has this rule.
- warn: The agent logs a warning, because repeating finished work would be worse.
- ahead: The write is confirmed only if work waits for replicas. These and the "warn" scripts then raise PendingWrite,
  because their callers decide what has to wait.
- none: Agents repeat the write after a failover, or a later write confirms it, because replication keeps the order.

On a full server:

- runs: The script finishes, repairs or deletes accepted work, or keeps bounded records. No caller can fill Redis so.
- headroom: It serves accepted work, but callers can repeat it without limit. It runs until the headroom is exhausted.
- new work: It is refused, unless a handler or step calls it in order to finish.
- new batch: The same, but one call may carry the items of several callers.
- throttled: It is refused, and its caller decides whether to write anyway.
- refused, reads: It never writes there.
"""

from __future__ import annotations

from typing import Literal

Confirmation = Literal["raise", "warn", "ahead", "none"]
OnFullServer = Literal["runs", "headroom", "new work", "new batch", "throttled", "refused", "reads"]

RULES: dict[str, tuple[Confirmation, OnFullServer]] = {
    "agent_beat": ("none", "runs"),
    "agent_evict": ("raise", "runs"),
    "agent_expire": ("none", "runs"),
    "agent_join": ("none", "runs"),
    "agent_leave": ("none", "runs"),
    "agent_list": ("none", "reads"),
    "agent_remove_disconnected": ("none", "runs"),
    "archive_act": ("none", "runs"),
    "archive_release": ("none", "runs"),
    "archive_take": ("none", "runs"),
    "auction_bid": ("none", "runs"),
    "auction_cancel": ("raise", "runs"),
    "auction_confirm": ("ahead", "runs"),
    "auction_open": ("raise", "new work"),
    "auction_score_bids": ("none", "runs"),
    "auction_tend": ("none", "runs"),
    "broadcast_trace": ("none", "runs"),
    "bulk_add": ("raise", "new work"),
    "bulk_begin": ("raise", "runs"),
    "bulk_step": ("raise", "runs"),
    "bulk_stop": ("raise", "runs"),
    "call_attach": ("raise", "headroom"),
    "call_uncount": ("none", "runs"),
    "capability_pause": ("raise", "runs"),
    "clock_move": ("none", "runs"),
    "due_correct": ("none", "runs"),
    "due_fire": ("none", "throttled"),
    "erase_entries": ("none", "reads"),
    "erase_index_check": ("none", "reads"),
    "erase_joins": ("none", "reads"),
    "erase_records": ("raise", "runs"),
    "erase_traces": ("none", "runs"),
    "failure_hook_put": ("none", "runs"),
    "inbox_drain": ("none", "runs"),
    "inbox_hand_on": ("none", "runs"),
    "index_sweep": ("none", "runs"),
    "letter_remove": ("raise", "runs"),
    "limit_act": ("raise", "runs"),
    "limit_put": ("none", "runs"),
    "look": ("none", "reads"),
    "memory_note": ("none", "throttled"),
    "memory_turns": ("none", "runs"),
    "mesh_open": ("none", "runs"),
    "message_send": ("raise", "new work"),
    "outbox_advance": ("none", "runs"),
    "outbox_note_loss": ("none", "runs"),
    "outbox_report": ("none", "runs"),
    "outbox_request": ("none", "runs"),
    "outbox_watermark": ("none", "runs"),
    "prune_records": ("raise", "runs"),
    "replica_shortage": ("none", "runs"),
    "role_follow": ("none", "runs"),
    "run_act": ("raise", "runs"),
    "run_answer": ("raise", "runs"),
    "run_audit": ("none", "runs"),
    "run_commit": ("warn", "throttled"),
    "run_deliver": ("raise", "headroom"),
    "run_emit": ("none", "refused"),
    "run_fork": ("raise", "new work"),
    "run_give_up": ("none", "runs"),
    "run_limit_put": ("raise", "runs"),
    "run_note_backoffs": ("none", "runs"),
    "run_note_blocking": ("none", "runs"),
    "run_note_fork": ("none", "runs"),
    "run_pack": ("none", "runs"),
    "run_release": ("none", "runs"),
    "run_retry": ("raise", "new work"),
    "run_retry_check": ("none", "reads"),
    "run_retry_continue": ("none", "runs"),
    "run_skip_step": ("raise", "runs"),
    "run_start": ("raise", "new batch"),
    "run_try_alone": ("none", "runs"),
    "run_unpack": ("none", "refused"),
    "schedule_act": ("raise", "new work"),
    "schedule_fire": ("none", "headroom"),
    "schedule_put": ("raise", "new work"),
    "schedule_read": ("none", "reads"),
    "schedule_stop": ("none", "runs"),
    "storage_note": ("none", "runs"),
    "stream_open": ("none", "runs"),
    "task_cancel": ("raise", "runs"),
    "task_claim": ("ahead", "throttled"),
    "task_deduplicate": ("raise", "new batch"),
    "task_emit": ("none", "refused"),
    "task_enqueue": ("raise", "new batch"),
    "task_enqueue_many": ("raise", "new work"),
    "task_find_orphans": ("none", "runs"),
    "task_note_proxy": ("none", "runs"),
    "task_progress": ("none", "runs"),
    "task_renew": ("none", "runs"),
    "task_retry": ("raise", "new work"),
    "task_settle": ("warn", "runs"),
    "task_try_alone": ("none", "runs"),
    "task_wait": ("ahead", "runs"),
    "topic_done": ("none", "runs"),
    "topic_erase": ("raise", "runs"),
    "topic_leave": ("none", "runs"),
    "topic_open": ("none", "runs"),
    "topic_take": ("ahead", "runs"),
    "topic_trim": ("none", "runs"),
    "value_forget": ("none", "runs"),
    "value_put": ("none", "new work"),
    "value_release": ("none", "runs"),
    "value_sweep": ("none", "runs"),
    "vote_cast": ("raise", "runs"),
    "vote_close": ("raise", "runs"),
    "vote_open": ("raise", "new work"),
    "write_when_full": ("none", "runs"),
}


def scripts_with(*rules: Confirmation | OnFullServer) -> frozenset[str]:
    return frozenset(name for name, (confirmation, full) in RULES.items() if confirmation in rules or full in rules)


MUST_CONFIRM, TRY_TO_CONFIRM = scripts_with("raise"), scripts_with("warn")
CONFIRMED, CALLER_WAITS = MUST_CONFIRM | TRY_TO_CONFIRM, scripts_with("warn", "ahead")

#: Scripts whose arguments come from clients and are validated. The others pass on stored data, which can be any bytes.
FROM_CLIENTS = frozenset(
    (
        *("auction_cancel", "auction_open", "message_send", "run_act", "run_answer", "run_deliver", "run_skip_step"),
        *("run_start", "schedule_act", "schedule_put", "task_cancel", "task_enqueue", "task_enqueue_many"),
        *("task_progress", "topic_open", "vote_cast", "vote_close", "vote_open"),
    )
)
