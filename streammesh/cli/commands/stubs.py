"""The `stubs` command, which generates typed stubs for callers that do not import an agent's code."""

from __future__ import annotations

import sys
from contextlib import redirect_stdout
from typing import TYPE_CHECKING

import click

from streammesh.cli.exit_codes import Ended
from streammesh.cli.session import Session, command

if TYPE_CHECKING:
    from streammesh.agent.agent import Agent
    from streammesh.cli.views.stubs import Offered
    from streammesh.client.mesh import Mesh


@command(epilog="Example: streammesh stubs --app library:agent > library_stubs.py")
@click.option("--app", metavar="MODULE:AGENT", help="Agent to import from the current directory or PYTHONPATH.")
def stubs_command(session: Session, app: str | None) -> None:
    """Print a Python module with stubs for an agent's capabilities and workflows.

    With --app, the stubs have the types of all parameters and results. Without it, the parameter names come from the
    live agents, and all types are Any.
    """
    from streammesh.cli.views.stubs import module_text

    if app:
        from streammesh.cli.app_loader import find_agent

        # Anything that the app prints on import would end up in the generated module.
        with redirect_stdout(sys.stderr):
            text = module_text(app, _declared(find_agent(app, verbose=bool(session.verbose))))
    else:
        text = session.run(_live, looking=True)
    click.echo(text, nl=False)


def _declared(agent: Agent) -> list[Offered]:
    """Return the capabilities and workflows that an agent declares."""
    from streammesh.cli.views.stubs import Offered

    tasks = [
        Offered("capability", name, 1, handler.card().get("description", ""), handler.function, handler.takes)
        for name, handler in agent.handlers.items()
    ]
    return tasks + [
        Offered("workflow", workflow.name, workflow.version, workflow.about, workflow.function, workflow.takes)
        for workflow in agent.workflows.values()
    ]


async def _live(mesh: Mesh) -> str:
    """Return the stub module for everything that the live agents offer."""
    from streammesh.cli.views.stubs import Offered, module_text
    from streammesh.inspection.runs.run_listing import offered_by

    agents = await mesh.agents()
    names = sorted({name for agent in agents for name in agent.capabilities})
    if not agents:
        raise Ended(
            "no live agents to generate stubs from; start an agent, or generate the stubs from its code: streammesh "
            "stubs --app MODULE:AGENT",
            4,
        )
    cards = await mesh.registry.capabilities(names)
    found = [
        Offered("capability", name, 1, cards[name].get("description", ""), registered=cards[name].get("takes", "…"))
        for name in names
    ]
    for stream in sorted({stream for agent in agents for stream in offered_by(agent)}):
        workflow, _, version = stream.partition("@")
        found.append(Offered("workflow", workflow, int(version or 1)))
    return module_text(f"the mesh {mesh.namespace!r}", found)
