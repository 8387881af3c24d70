"""The lanes of .ci/run."""

from __future__ import annotations

import shlex
import shutil
import sys

from ops.lanes import TOOLS, Lane, install_in, main, run_tests_in

REDIS_8 = shlex.quote(str(TOOLS / "redis8" / "bin" / "redis-server"))
PYTHON_3_11 = shlex.quote(shutil.which("python3.11", path=TOOLS / "bin") or "python3.11")
PYTHON_3_14 = str(TOOLS / "bin" / "python3.14")
PINNED = "--constraint ops/constraints.txt"
#: An existing .venv keeps its interpreter.
REQUIRE_3_11 = "import sys; sys.exit(sys.version_info[:2] != (3, 11) and 'CI needs Python 3.11 in .venv; delete .venv')"
BOOTSTRAP = [f"PYTHON={PYTHON_3_11} ops/bootstrap test", shlex.join([".venv/bin/python", "-c", REQUIRE_3_11])]
IN_VENV = "env STREAMMESH_TEST_VENV=.venv ops/test"

#: Tests of code that 3.14 does not run: the backport of django.tasks, event loop policies and copies of frame locals.
OLD_PYTHON_TESTS = (
    "tests/integrations/test_django.py tests/sql/test_django_backend.py tests/isolation/test_libraries.py "
    "tests/runs/test_generators.py tests/runs/test_object_ownership.py"
)
OLD_PYTHON_PACKAGES = "django django-tasks psycopg[binary,pool] sqlalchemy[asyncio] uvloop"
# The ID of a test's variant contains the path of its server, so -k selects the variants for Redis 8.
REDIS_8_TESTS = "--parallel -n 3 -m 'not slow' -k redis8 tests/lua"

INSTALL_3_14 = install_in("3.14", PYTHON_3_14, PINNED)
LANES = [
    Lane("gate", [run_tests_in("3.14", "--gate")], setup=INSTALL_3_14, is_gate=True),
    Lane("core", ["./ops/test"], setup=BOOTSTRAP),
    Lane(
        "python3.11",
        [
            f".venv/bin/python -m pip install -qq --no-input --no-compile {PINNED} {OLD_PYTHON_PACKAGES}",
            f"{IN_VENV} --parallel -n 3 {OLD_PYTHON_TESTS}",
        ],
        setup=BOOTSTRAP,
    ),
    Lane("python3.14", [run_tests_in("3.14", "--parallel --durations=50 --except-set gate")], setup=INSTALL_3_14),
    Lane(
        "redis8", [f"env STREAMMESH_TEST_SERVERS={REDIS_8} {run_tests_in('3.14', REDIS_8_TESTS)}"], setup=INSTALL_3_14
    ),
]

if __name__ == "__main__":
    sys.exit(main(LANES, sys.argv[1:]))
