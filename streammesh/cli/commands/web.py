"""The `web` command, which serves the web console."""

from __future__ import annotations

import asyncio
import getpass
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from streammesh.cli.exit_codes import Ended
from streammesh.cli.input_files import read_text
from streammesh.cli.param_types import port_option
from streammesh.cli.session import Session, command
from streammesh.cli.stop_signals import stop_signals

if TYPE_CHECKING:
    from socket import socket

    from streammesh.client.mesh import Mesh
    from streammesh.web.access import Access


@command(
    epilog="The printed link logs in once. For another session, enter the token on the login page or restart the "
    "console. Prometheus reads /metrics with `Authorization: Bearer TOKEN`."
)
@click.option("--host", default="127.0.0.1", show_default=True, metavar="ADDRESS", help="Address to listen on.")
@port_option("--port", "Port. 0 picks a free one.", default=8080)
@click.option(
    "--token-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File with the login token, of at least 16 characters. Without it, a token is generated at each start.",
)
@click.option(
    "--viewer-token-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File with a second token that gives read-only access.",
)
@click.option("--read-only", is_flag=True, help="Disable all changes. The Redis user needs only read permissions.")
@click.option("--allow-host", "hosts", multiple=True, metavar="NAME", help="Accept this Host header. Repeatable.")
@click.option("--base-path", default="", metavar="/PATH", help="Path prefix behind a proxy, which may strip it.")
def web_command(
    session: Session,
    host: str,
    port: int,
    token_file: Path | None,
    viewer_token_file: Path | None,
    read_only: bool,
    hosts: tuple[str, ...],
    base_path: str,
) -> int:
    """Serve the web console."""
    try:
        from streammesh.web import access, server
    except ModuleNotFoundError as error:
        raise Ended(f"the console needs {error.name}: pip install '/path/to/streammesh[web]'", 2) from None
    if token_file is None and not access.is_loopback(host):
        raise click.UsageError(
            f"--host {host} is reachable from other machines, so it requires --token-file FILE; create the file with "
            "`openssl rand -hex 24 > FILE`"
        )
    if base_path and (not base_path.startswith("/") or not base_path.strip("/")):
        raise click.UsageError(f"invalid --base-path {base_path!r}; expected a path such as /mesh")
    token = token_in(token_file) if token_file else ""
    viewer_token = token_in(viewer_token_file) if viewer_token_file else ""
    names = (*hosts, *([] if host in ("0.0.0.0", "::") else [host]))
    rules = access.Access(token, names, read_only=read_only, viewer_token=viewer_token)
    session.log("WARNING")

    async def main() -> int:
        signals = stop_signals()
        with server.listen(host, port) as listening:
            async with session.mesh(looking=read_only) as mesh, console(mesh, rules, listening, base_path) as link:
                out = session.output
                out.object({"link": link, "read_only": read_only}) if out.json else out.pairs([("console", link)])
                return 128 + await signals.get()

    return asyncio.run(main())


def token_in(file: Path) -> str:
    """Read a console token from a file. Raises UsageError."""
    token = read_text(f"@{file}", "token").strip()
    if not token:
        raise click.UsageError(f"{file} is empty; write a token into it: openssl rand -hex 24 > {file}")
    return token


@asynccontextmanager
async def console(mesh: Mesh, rules: Access, listening: socket, base: str = "") -> AsyncIterator[str]:
    """Serve the console on the socket for the duration of the block, and yield a one-time login link."""
    from streammesh.web.application import application_of
    from streammesh.web.console import Console
    from streammesh.web.server import served, url_of

    try:
        user = getpass.getuser()
    except (KeyError, OSError):
        # A container's user may have no passwd entry.
        user = "operator"
    base = base.rstrip("/")
    instance = Console(mesh, rules)
    try:
        async with served(application_of(instance), listening, base):
            yield f"{url_of(listening)}{base}/login?code={rules.code(user)}"
    finally:
        await instance.close()
