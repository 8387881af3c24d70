"""The `acl` command, which prints the Redis ACL rule for a role."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from streammesh.cli.output import Output
from streammesh.cli.session import command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


@command(
    looks=True,
    epilog="Example: streammesh acl --role producer | xargs redis-cli ACL SETUSER shop on '>PASSWORD'",
)
@click.option(
    "--role",
    required=True,
    type=click.Choice(["observer", "producer", "caller", "agent", "operator"]),
    help="Role of the Redis user.",
)
async def acl_command(mesh: Mesh, out: Output, role: str) -> None:
    """Print a Redis ACL rule that allows only the commands and keys a role needs."""
    from streammesh.inspection.acl_roles import ROLES, acl_rule

    versions = [info.get("redis_version", "0") for info in (await mesh.store.server_info()).values()]
    numbers = [tuple(int(part) for part in version.split(".")[:2]) for version in versions]
    rule = acl_rule(role, mesh.namespace, min(numbers, default=(7, 2)))
    out.report({"role": role, "about": ROLES[role].about, "rule": rule}, rule)
