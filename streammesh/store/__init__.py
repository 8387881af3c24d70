"""Access to the server: nothing else speaks to Redis.

`connections` `server_errors` `server_fitness` `scripts` `permission_check` `fork_and_loop_guard`, then `store` itself;
`batcher` joins calls, `stream_tail` reads streams by cursor, `reply_listener` waits without polling, `embedded` starts
a server from a wheel, `lenient_replies` reads for inspection, `call_in_thread` runs blocking calls,
`sync_redis_client` is the client for RQ.
"""
