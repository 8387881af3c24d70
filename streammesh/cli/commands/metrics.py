"""The `metrics` command, which prints Prometheus metrics."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from streammesh.cli.output import Output
from streammesh.cli.session import command

if TYPE_CHECKING:
    from streammesh.client.mesh import Mesh


@command(
    looks=True,
    epilog="The web console serves the same metrics at /metrics. For a textfile collector: streammesh metrics --once "
    "> mesh.prom.new && mv mesh.prom.new mesh.prom",
)
@click.option("--once", is_flag=True, help="Print the metrics once and exit. This is the default.")
async def metrics_command(mesh: Mesh, out: Output, once: bool) -> None:
    """Print the mesh's metrics in the Prometheus text format."""
    from streammesh.inspection.metrics.prometheus_text import prometheus_text, read_metrics
    from streammesh.inspection.metrics.runnable_work import read_counts

    found = await read_metrics(mesh.store, mesh.keys, *await read_counts(mesh.store, mesh.keys))
    if out.json:
        samples = (
            (metric.name + suffix, labels, value) for metric in found for suffix, labels, value in metric.samples
        )
        out.lines({"metric": name, **labels, "value": value} for name, labels, value in samples)
    else:
        out.part(prometheus_text(found, mesh.namespace))
