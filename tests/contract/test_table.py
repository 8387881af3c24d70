"""Runs each promise and each second life for each kind of work, with and without a limit, on one shard and on four."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from tests.contract.kinds import KINDS
from tests.contract.lab import Lab
from tests.contract.table import GAPS, ROWS
from tests.support.seeds import SEED


def cells():
    for row, promise in enumerate(ROWS):
        for column, kind in enumerate(KINDS):
            # CI runs every fourth diagonal, so it has each promise and each kind several times.
            marks = [pytest.mark.every_case] * ((row + column + SEED) % 4 == 0)
            gap = GAPS.get((promise.name, kind.name))
            if gap and gap.error is None:
                continue
            for limited in (False, True)[: 1 + kind.takes_limits]:
                name = "-".join((promise.name, kind.name, "limit" if limited else "free"))
                yield pytest.param(promise, kind, limited, id=name.replace(" ", "_").replace("'", ""), marks=marks)


@pytest.mark.sharded
@pytest.mark.parametrize("mesh", [1, 4], ids=["one-shard", "four-shards"], indirect=True)
@pytest.mark.parametrize(("promise", "kind", "with_limit"), list(cells()))
async def test_cell(promise, kind, with_limit, mesh, mesh_clock, tmp_path, script):
    gap = GAPS.get((promise.name, kind.name))
    lab = Lab(kind, mesh, mesh_clock, tmp_path, script, limited=with_limit)
    try:
        with pytest.raises(gap.error, match=gap.match) if gap else nullcontext():
            await promise.check(lab)
        await lab.finish()
    finally:
        await lab.close()


def test_every_exception_names_a_cell():
    assert set(GAPS) <= {(promise.name, kind.name) for promise in ROWS for kind in KINDS}
