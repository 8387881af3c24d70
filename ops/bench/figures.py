"""Benchmark results with their baselines and targets, and their output as a table or JSON."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

__all__ = ["Figure", "as_json", "missed_targets", "table"]


@dataclass(frozen=True, slots=True)
class Figure:
    """One result: the median of ``values``, which has one value per round, and its target.

    ``ratio`` is the median of each round's ratio to its entry in ``floors``, which was measured under the same machine
    load. ``met`` is None if the figure has no target.
    """

    name: str
    unit: str
    values: tuple[float, ...]
    floor: str = ""
    floors: tuple[float, ...] = ()
    target: str = ""
    met: bool | None = None

    @property
    def value(self) -> float:
        return median(self.values)

    @property
    def ratio(self) -> float | None:
        pairs = [value / floor for value, floor in zip(self.values, self.floors, strict=False) if floor]
        return median(pairs) if pairs else None

    @classmethod
    def shown(
        cls, name: str, unit: str, values: Sequence[float], *, floor: str = "", floors: Sequence[float] = ()
    ) -> Figure:
        """Return a figure without a target. Times and rates have none, because machines differ threefold."""
        return cls(name, unit, tuple(values), floor, tuple(floors))

    @classmethod
    def at_most(cls, name: str, unit: str, values: Sequence[float], most: float) -> Figure:
        """Return a figure whose target is at most ``most``, which must not depend on the machine's speed."""
        return cls(name, unit, tuple(values), target=f"<= {most:,g}", met=median(values) <= most)

    @classmethod
    def against(
        cls,
        name: str,
        unit: str,
        values: Sequence[float],
        floor: str,
        floors: Sequence[float],
        *,
        least: float | None = None,
        most: float | None = None,
    ) -> Figure:
        """Return a figure whose target is at least ``least`` or at most ``most`` times its floor."""
        bare = cls(name, unit, tuple(values), floor, tuple(floors))
        ratio = bare.ratio
        assert ratio is not None, f"{name}: its floor was not measured"
        if least is not None:
            target, met = f">= {least:g} x {floor}", ratio >= least
        else:
            assert most is not None, f"{name}: held to nothing"
            target, met = f"<= {most:g} x {floor}", ratio <= most
        return cls(name, unit, bare.values, floor, bare.floors, target, met)


def as_json(groups: dict[str, list[Figure]]) -> dict[str, Any]:
    """Convert groups of figures to JSON values, including every round."""
    return {
        group: [asdict(figure) | {"value": figure.value, "ratio": figure.ratio} for figure in figures]
        for group, figures in groups.items()
    }


def table(groups: dict[str, list[Figure]]) -> str:
    """Format groups of figures as a text table."""
    rows: list[tuple[str, ...]] = [("figure", "median", "", "spread", "ratio", "target", "")]
    for group, figures in groups.items():
        rows.append((f"{group}:", "", "", "", "", "", ""))
        rows += [_row(figure) for figure in figures]
    widths = [max(len(row[column]) for row in rows) for column in range(len(rows[0]))]
    right = {1, 3, 4}
    lines = []
    for row in rows:
        cells = [
            cell.rjust(width) if at in right else cell.ljust(width)
            for at, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def missed_targets(groups: dict[str, list[Figure]]) -> str:
    """Return the number of targets that were met, and a table of the others."""
    verdicts = [figure.met for figures in groups.values() for figure in figures if figure.met is not None]
    missed = {group: [figure for figure in figures if figure.met is False] for group, figures in groups.items()}
    summary = f"Met {sum(verdicts)} of {len(verdicts)} targets." if verdicts else "These figures have no targets."
    if all(verdicts):
        return summary
    return f"{summary} Missed:\n{table({group: figures for group, figures in missed.items() if figures})}"


def _row(figure: Figure) -> tuple[str, ...]:
    spread = "" if len(figure.values) < 2 else f"{_number(min(figure.values))}..{_number(max(figure.values))}"
    verdict = "" if figure.met is None else "met" if figure.met else "MISSED"
    ratio = "" if figure.ratio is None else f"{figure.ratio:.2f}"
    target = figure.target or (f"({figure.floor}: {_number(median(figure.floors))})" if figure.floors else "")
    return f"  {figure.name}", _number(figure.value), figure.unit, spread, ratio, target, verdict


def _number(value: float) -> str:
    if value >= 1000:
        return f"{value:,.0f}"
    return f"{value:.3g}" if value else "0"
