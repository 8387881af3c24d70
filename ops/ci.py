"""The lanes of .ci/run. They share one environment, and must end within 20 minutes on two slow cores."""

from __future__ import annotations

import shlex
import sys

from ops.lanes import PINNED, PYTHON_3_14, TOOLS, Lane, install_in, main, run_tests_in

ACTIONLINT = shlex.quote(str(TOOLS / "bin" / "actionlint"))
INSTALL = install_in("3.14", PYTHON_3_14, PINNED)
LANES = [
    Lane(
        "gate",
        [f"{ACTIONLINT} .github/workflows/test.yml", run_tests_in("3.14", "--gate")],
        is_gate=True,
        setup=INSTALL,
    ),
    Lane(
        "tests",
        [run_tests_in("3.14", "--parallel -n 5 --ci --durations=30 --except-set gate --realtime omit")],
        setup=INSTALL,
    ),
    # One process for each core, and nothing else runs.
    Lane("realtime", [run_tests_in("3.14", "--parallel -n 2 --ci --realtime only")], setup=INSTALL),
]

if __name__ == "__main__":
    sys.exit(main(LANES, sys.argv[1:]))
