"""Durable workflows: ordinary coroutines whose steps are journaled, so that any agent continues them.

`engine` is the pure replay. Above it `child_ids` `task_call` `user_redis_writes` `saga` `run` (what a workflow
may do) `workflow`, then `record` `run_store` `handle`, and `lost_waits` `watchdog` `replay` `brainstorming`.
"""
