"""The `alerts` command, which prints Prometheus alerting rules."""

from __future__ import annotations

import click

from streammesh.cli.param_types import DURATION
from streammesh.cli.session import Session, command
from streammesh.wire.names import check_name


@command(epilog="Add the output to Prometheus's rule_files, and validate it with: promtool check rules FILE")
@click.option(
    "--late",
    multiple=True,
    metavar="CAPABILITY=DURATION",
    help="Alert if this capability's tasks wait longer than this (default: 5m). Repeatable.",
)
def alerts_command(session: Session, late: tuple[str, ...]) -> None:
    """Print Prometheus alerting rules for the metrics of `streammesh metrics`."""
    from streammesh.client.settings import from_env
    from streammesh.inspection.metrics.alert_rules import alert_rules, rules_text

    thresholds = {}
    for argument in late:
        name, _, threshold = argument.partition("=")
        thresholds[check_name(name, "capability")] = DURATION.convert(threshold, None, None)
    rules = alert_rules(session.namespace or from_env().namespace, thresholds)
    if session.json:
        session.output.object(rules)
    else:
        session.output.part(rules_text(rules))
