"""Takes one Redis database back in time, without restarting the server that other tests share."""

from collections.abc import Callable

import redis


def back_up(url: str) -> Callable[[], None]:
    """Copy the database. Return a function that restores the copy, any number of times."""
    with redis.Redis.from_url(url) as client:
        copy = {key: (max(0, client.pttl(key)), client.dump(key)) for key in client.scan_iter()}
    # A key can expire after the scan has found it.
    copy = {key: (ttl, value) for key, (ttl, value) in copy.items() if value is not None}

    def restore() -> None:
        with redis.Redis.from_url(url) as client, client.pipeline() as pipeline:
            pipeline.flushdb()
            for key, (ttl, value) in copy.items():
                pipeline.restore(key, ttl, value)
            pipeline.execute()

    return restore
