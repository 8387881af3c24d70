"""The reports of outbox relays reach `doctor` and the metrics, and an unknown count never looks like zero."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest

from streammesh import Mesh
from streammesh.inspection.doctor.mesh_checks import examine_mesh
from streammesh.inspection.metrics.prometheus_text import read_metrics
from streammesh.inspection.outbox_reports import OutboxReport, forget_outbox, publish_report
from streammesh.inspection.overview import MeshOverview
from streammesh.inspection.runs.run_listing import RunListing
from streammesh.testing.clock import MeshClock

HEALTHY = OutboxReport("shop", 0, None, 0)
BROKEN = OutboxReport("shop", None, None, None, relay_error="the table is missing")


async def findings(mesh):
    found = await examine_mesh(mesh.store, mesh.keys)
    return [f"{finding.verdict} {finding.text}" for finding in found if finding.subject == "outbox"]


async def gauges(mesh):
    where = mesh.store, mesh.keys
    metrics = await read_metrics(*where, await MeshOverview(*where).overview(), await RunListing(*where).numbers())
    return {
        metric.name.removeprefix("streammesh_outbox_"): value
        for metric in metrics
        for _, labels, value in metric.samples
        if labels == {"database": "shop"} and not metric.name.endswith(("report_age_seconds", "resent_total"))
    }


@pytest.mark.sharded
async def test_a_broken_relay_and_a_working_relay_do_not_hide_each_other(mesh):
    assert await findings(mesh) == []
    await publish_report(mesh, BROKEN)
    assert await findings(mesh) == ["fault shop: no relay is working: the table is missing"]
    assert await gauges(mesh) == {"relay_up": 0}
    for report in (OutboxReport("shop", 7, 90.0, 2, "row 4: PayloadConflict"), BROKEN):
        await publish_report(mesh, report)
        relay, late, undeliverable = await findings(mesh)
        assert relay == "note shop: a relay failed in the last minute: the table is missing"
        assert late.startswith("fault shop: 7 waiting")
        assert undeliverable == "fault shop: 2 undeliverable; the newest: row 4: PayloadConflict"
        assert await gauges(mesh) == {"waiting": 7, "oldest_age_seconds": 90, "undeliverable": 2, "relay_up": 1}


async def test_an_outbox_without_a_relay_is_a_fault_until_it_is_forgotten(namespace):
    async with Mesh.connect(f"memory://{namespace}", namespace=namespace) as mesh:
        clock = await MeshClock.take(mesh)
        await publish_report(mesh, HEALTHY)
        assert await gauges(mesh) == {"waiting": 0, "oldest_age_seconds": 0, "undeliverable": 0, "relay_up": 1}
        await clock.advance(days=30)
        await publish_report(mesh, OutboxReport("billing eu", 1, 0.1, 0))
        billing, shop = await findings(mesh)
        assert billing.startswith("ok billing eu:")
        assert shop.startswith("fault shop: no relay has reported")
        assert await gauges(mesh) == {"relay_up": 0}
        assert await forget_outbox(mesh.store, mesh.keys, "shop")
        assert (await findings(mesh), await gauges(mesh)) == ([billing], {})


async def test_the_command_line_shows_and_forgets_an_outbox(mesh):
    async def cli(*words):
        line = [sys.executable, "-m", "streammesh", "--url", mesh.url, "--namespace", mesh.namespace, *words, "--json"]
        return await asyncio.to_thread(subprocess.run, line, capture_output=True, check=False)

    await publish_report(mesh, BROKEN)
    found = json.loads((await cli("doctor")).stdout)["findings"]
    assert [finding["verdict"] for finding in found if finding["subject"] == "outbox"] == ["fault"]
    assert json.loads((await cli("outbox", "forget", "shop")).stdout) == {"forgotten": "shop"}
    assert (await cli("outbox", "forget", "shop")).returncode == 4
