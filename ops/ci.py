"""The lanes of .ci/run. Together they must take less than 40 minutes on two cores."""

from __future__ import annotations

import shlex
import sys

from ops.lanes import TOOLS, Lane, in_environment, main

REDIS_8 = shlex.quote(str(TOOLS / "redis8" / "bin" / "redis-server"))
PYTHON_3_14 = str(TOOLS / "bin" / "python3.14")

LANES = [
    Lane("lint", ["ops/test --lint"]),
    Lane("fast", ["ops/test --parallel --quick"]),
    Lane("long", ["ops/test --long"]),
    # The ID of a test's variant contains the path of its server, so -k selects the variants for Redis 8.
    Lane("redis8", [f"env STREAMMESH_TEST_SERVERS={REDIS_8} ops/test --parallel -m 'not slow' -k redis8 tests/lua"]),
    Lane("python3.14", in_environment("3.14", PYTHON_3_14, "--constraint ops/constraints.txt", "--parallel --quick")),
]

if __name__ == "__main__":
    sys.exit(main(LANES, sys.argv[1:]))
