"""An MCP server on stdio. It logs each call to the file in its argument, and exits at the start if that is missing."""

import sys
from pathlib import Path

log = Path(sys.argv[1])
if not log.exists():
    log.touch()
    sys.exit(1)

from mcp.server.mcpserver import MCPServer  # noqa: E402

server = MCPServer("stock")


@server.tool()
def reserve(item: str) -> str:
    with log.open("a") as file:
        file.write(f"{item}\n")
    return f"reserved {item}"


server.run()
