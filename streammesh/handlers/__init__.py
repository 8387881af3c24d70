"""Handlers: the function behind a capability, its context, its retries, and its own processes.

`context` `retry_delay` `handler`, then `worker_event_loop` `worker_log` `worker_output` `worker_script`
`process_tree` and `worker_process` (the process that runs it), `orphan_killer` `agent_program` and `process_pool` (the
agent's side of it), and `batch` (handlers of many tasks at once).
"""
