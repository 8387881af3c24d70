"""The `completion` command, which prints a shell completion script."""

from __future__ import annotations

import click

from streammesh.cli.session import Session, command


@command(epilog='Example, for ~/.bashrc: eval "$(streammesh completion bash)"')
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion_command(session: Session, shell: str) -> None:
    """Print the completion script for bash, zsh or fish."""
    from click.shell_completion import get_completion_class

    from streammesh.cli.main import root

    kind = get_completion_class(shell)
    assert kind is not None
    click.echo(kind(root, {}, "streammesh", "_STREAMMESH_COMPLETE").source())
