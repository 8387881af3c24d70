"""The `serve` command, which runs a gateway."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import click

from streammesh.cli.exit_codes import Ended
from streammesh.cli.input_files import read_text
from streammesh.cli.session import Session, command

if TYPE_CHECKING:
    from socket import socket

    from streammesh.client.mesh import Mesh


@command(epilog="Each line of the tokens file is NAME TOKEN [PATTERN ...]. Stopping a gateway cancels no calls.")
@click.option(
    "--expose", multiple=True, required=True, metavar="PATTERN", help="Capabilities and workflows to serve. Repeatable."
)
@click.option("--tokens-file", metavar="FILE", help="File with the callers and their bearer tokens.")
@click.option("--anonymous", is_flag=True, help="Require no token. Works on loopback only.")
@click.option("--protocols", metavar="LIST", help="Any of http,mcp,a2a. The default is all that are installed.")
@click.option("--host", default="127.0.0.1", show_default=True, metavar="ADDRESS", help="Address to listen on.")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=8000, show_default=True, help="Port. 0 picks a free one."
)
@click.option("--public-url", default="", metavar="URL", help="The URL at which callers reach the gateway.")
@click.option("--allow-host", "hosts", multiple=True, metavar="NAME", help="Accept this Host or Origin. Repeatable.")
@click.option("--secret-file", metavar="FILE", help="File with a secret that all replicas share, for MCP.")
@click.option("--signal", "signals", multiple=True, metavar="NAME", help="Let callers send this signal. Repeatable.")
@click.option("--hook", "hooks", multiple=True, metavar="NAME=FILE", help="Accept webhooks signed with FILE's secret.")
@click.option("--push-to", multiple=True, metavar="PATTERN", help="Allow A2A push to these hosts. Repeatable.")
@click.option("--max-calls", type=click.IntRange(1), default=1000, show_default=True, help="Open calls per caller.")
@click.option("--max-streams", type=click.IntRange(1), default=100, show_default=True, help="Streams per caller.")
def serve(
    session: Session,
    tokens_file: str | None,
    anonymous: bool,
    protocols: str | None,
    host: str,
    port: int,
    public_url: str,
    hosts: tuple[str, ...],
    secret_file: str | None,
    hooks: tuple[str, ...],
    **options: Any,
) -> int:
    """Serve capabilities and workflows over HTTP, MCP and A2A."""
    require_gateway()
    from streammesh.gateway.callers import parse_tokens
    from streammesh.web.access import is_loopback
    from streammesh.web.server import listen

    if anonymous == (tokens_file is not None):
        raise click.UsageError(
            "the gateway needs exactly one authentication option; use either --tokens-file FILE or, for local "
            "development, --anonymous"
        )
    if anonymous and (not is_loopback(host) or public_url or hosts):
        raise click.UsageError(
            "--anonymous works on loopback only, so it cannot be combined with --public-url, --allow-host or a "
            "non-loopback --host; use --tokens-file FILE"
        )
    if tokens_file is not None:
        options["tokens"] = parse_tokens(read_text(f"@{tokens_file}", "tokens"))
    if secret_file is not None:
        options["secret"] = read_text(f"@{secret_file}", "secret").strip()
    if protocols is not None:
        options["protocols"] = protocols.replace(",", " ").split()
    if not all("=" in hook for hook in hooks):
        raise click.UsageError("a --hook value has no '='; --hook takes NAME=FILE, such as on_push=github.secret")
    files = dict(hook.split("=", 1) for hook in hooks)
    options["hooks"] = {name: read_text(f"@{file}", "webhook secret").strip() for name, file in files.items()}
    options |= {"url": public_url, "hosts": (*hosts, *([] if host in ("0.0.0.0", "::") else [host]))}
    session.log("WARNING")

    async def main() -> int:
        received: asyncio.Queue[int] = asyncio.Queue()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, received.put_nowait, number)
        with listen(host, port, "gateway") as listening:
            async with session.mesh(unsafe=False) as mesh, gateway(mesh, listening, **options) as url:
                out = session.output
                out.object({"gateway": url}) if out.json else out.pairs([("gateway", url)])
                return 128 + await received.get()

    return asyncio.run(main())


def require_gateway() -> None:
    """Exit with code 2 if the gateway's dependencies are missing."""
    for module in ("starlette", "uvicorn", "jinja2", "jsonschema"):
        if find_spec(module) is None:
            raise Ended(f"the gateway needs {module}: pip install '/path/to/streammesh[web]'", 2)


@asynccontextmanager
async def gateway(mesh: Mesh, listening: socket, **options: Any) -> AsyncIterator[str]:
    """Serve a gateway on the socket, and yield its URL. Without ``tokens``, every request is from the caller local."""
    from streammesh.gateway import Gateway
    from streammesh.web.server import served

    installed = [name for name in ("mcp", "a2a") if find_spec(name) and find_spec(f"streammesh.gateway.{name}")]
    options.setdefault("protocols", ["http", *installed])
    app = Gateway(mesh, identify=None if "tokens" in options else lambda _: "local", **options)
    host, port = listening.getsockname()[:2]
    shown = {"0.0.0.0": "127.0.0.1", "::": "[::1]"}.get(host, f"[{host}]" if ":" in host else host)
    async with app, served(app, listening):
        try:
            yield f"http://{shown}:{port}"
        finally:
            # Waiting requests respond now, before the server closes their connections.
            app.stopping.set()


serve_command = serve
