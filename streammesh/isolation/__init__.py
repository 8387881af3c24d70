"""The worker processes behind `isolation="process"`.

`process_pool` runs in the agent, `worker_process` in a worker.
"""
