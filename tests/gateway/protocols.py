"""Starts the same call in each protocol."""

from tests.gateway.test_a2a import message, send
from tests.gateway.test_mcp import call

PROTOCOLS = ("http", "mcp", "a2a")


async def start_by(protocol, http, name, payload):
    """Start a call, wait until it ends or asks, and return the protocol's reply."""
    if protocol == "http":
        return (await http.post(f"/v1/start/{name}?wait=60", json=payload)).json()
    return await (
        call(http, name, arguments=payload)
        if protocol == "mcp"
        else send(http, message(name, payload), historyLength=0)
    )
