"""`alerts`: rules for Prometheus that say when somebody should look at this mesh."""

from __future__ import annotations

import click

from streammesh.cli.param_types import DURATION
from streammesh.cli.session import Session, command
from streammesh.wire.names import check_name


@command(epilog="Save it where rule_files of your Prometheus finds it, and check it: promtool check rules FILE")
@click.option(
    "--late",
    multiple=True,
    metavar="CAPABILITY=DURATION",
    help="How long its tasks may wait before somebody is told; 5m for all others. May be repeated.",
)
def alerts(session: Session, late: tuple[str, ...]) -> None:
    """Print alerts for this mesh, as rules for Prometheus, over the numbers of `streammesh metrics`."""
    from streammesh.client.settings import from_env
    from streammesh.inspection.alert_rules import alert_rules, rules_text

    bounds = {}
    for one in late:
        name, _, said = one.partition("=")
        bounds[check_name(name, "capability")] = DURATION.convert(said, None, None)
    rules = alert_rules(session.namespace or from_env().namespace, bounds)
    if session.json:
        session.output.object(rules)
    else:
        session.output.part(rules_text(rules))


alerts_command = alerts
