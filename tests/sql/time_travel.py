"""Takes one shard of a mesh back to an earlier state, atomically, while relays and agents keep running."""

import secrets

_SAVE = """
for _, key in ipairs(redis.call('KEYS', KEYS[1] .. '*')) do redis.call('COPY', key, ARGV[1] .. key) end
"""
_RESTORE = """
for _, key in ipairs(redis.call('KEYS', KEYS[1] .. '*')) do redis.call('DEL', key) end
for _, key in ipairs(redis.call('KEYS', ARGV[1] .. KEYS[1] .. '*')) do
  redis.call('COPY', key, string.sub(key, #ARGV[1] + 1))
end
"""


async def snapshot(mesh, shard=0):
    """Return an async function that restores the shard's present state."""
    arguments = 1, mesh.keys.prefix(shard), f"snapshot-{secrets.token_hex(4)}:"
    await mesh.store.command("EVAL", _SAVE, *arguments)
    return lambda: mesh.store.command("EVAL", _RESTORE, *arguments)
