"""`stubs`: a module of typed stubs for callers that do not import the code of an agent."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from typing import TYPE_CHECKING

import click

from streammesh.cli.session import Session, command

if TYPE_CHECKING:
    from streammesh.agent.agent import Agent
    from streammesh.cli.views.stubs import Offered
    from streammesh.client.mesh import Mesh


@command(epilog="Example: streammesh stubs --app library:agent > library_stubs.py")
@click.option("--app", metavar="MODULE:AGENT", help="The agent, from the current folder or the path.")
def stubs(session: Session, app: str | None) -> None:
    """Print a Python module that declares what an agent offers, for callers that do not import its code.

    With --app it has the types of all parameters and results. Without it, the live agents of the mesh say the names of
    the parameters, and all types are Any.
    """
    from streammesh.cli.views.stubs import module_text

    if app:
        from streammesh.cli.app_loader import find_agent

        # The import of the app may print, and stdout becomes a module.
        with redirect_stdout(sys.stderr):
            text = module_text(app, _declared(find_agent(app, verbose=bool(session.verbose))))
    else:
        text = session.run(_live, looking=True)
    click.echo(text, nl=False)


def _declared(agent: Agent) -> list[Offered]:
    """Everything that the code of an agent declares."""
    from streammesh.cli.views.stubs import Offered

    tasks = [
        Offered("capability", name, 1, one.card().get("description", ""), one.function, one.takes)
        for name, one in agent.handlers.items()
    ]
    return tasks + [
        Offered("workflow", one.name, one.version, one.about, one.function, one.takes)
        for one in agent.workflows.values()
    ]


async def _live(mesh: Mesh) -> str:
    """The module for everything that live agents offer."""
    from streammesh.cli.exit_codes import Ended
    from streammesh.cli.views.stubs import Offered, module_text
    from streammesh.inspection.run_listing import offered_by

    agents = await mesh.agents()
    names = sorted({name for agent in agents for name in agent.capabilities})
    if not agents:
        raise Ended("no live agents to ask; start one, or name its code: streammesh stubs --app MODULE:AGENT", 4)
    cards = await mesh.registry.capabilities(names)
    found = [
        Offered("capability", name, 1, cards[name].get("description", ""), said=cards[name].get("takes", "…"))
        for name in names
    ]
    for stream in sorted({stream for agent in agents for stream in offered_by(agent)}):
        workflow, _, version = stream.partition("@")
        found.append(Offered("workflow", workflow, int(version or 1)))
    return module_text(f"the mesh {mesh.namespace!r}", found)


stubs_command = stubs
