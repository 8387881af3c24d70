"""Counts the Redis commands and bytes of every list, search and preview at two sizes, and writes `table.md`.

The benchmark uses only public interfaces, so it keeps working when a read is implemented differently.
"""

from ops.bench.read_costs.report import measure

__all__ = ["measure"]
