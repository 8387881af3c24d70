"""The `mcp` command, which serves MCP to a desktop host over standard input and output."""

from __future__ import annotations

import asyncio
import signal

import click

from streammesh.cli.commands.serve import pending_option
from streammesh.cli.exit_codes import Ended
from streammesh.cli.session import Session, command


@command(epilog="An MCP host starts this command. Its calls belong to the caller `local`. Logs go to standard error.")
@click.option(
    "--expose",
    multiple=True,
    required=True,
    metavar="PATTERN[:MODE][:human]",
    help="Offer the matching capabilities and workflows as tools. Repeatable.",
)
@pending_option
def mcp_command(session: Session, expose: tuple[str, ...], pending_after: float | None) -> int:
    """Serve MCP tools over standard input and output."""
    try:
        from streammesh.gateway.calls import Calls
        from streammesh.gateway.mcp.server import serve_stdio
    except ModuleNotFoundError as error:
        raise Ended(f"MCP needs {error.name}: pip install '/path/to/streammesh[mcp]'", 2) from None
    session.log("WARNING")
    # The thread that reads standard input cannot be interrupted, so KeyboardInterrupt would wait for the next line.
    signal.signal(signal.SIGINT, signal.SIG_DFL)

    async def main() -> int:
        async with session.mesh(unsafe=False) as mesh:
            await serve_stdio(Calls(mesh, expose), pending_after)
        return 0

    return asyncio.run(main())
