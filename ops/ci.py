"""The lanes of .ci/run."""

from __future__ import annotations

import re
import shlex
import shutil
import sys
import tomllib
from collections.abc import Sequence

from ops.lanes import ROOT, TOOLS, Lane, install_in, main, run_tests_in

REDIS_8 = shlex.quote(str(TOOLS / "redis8" / "bin" / "redis-server"))
ACTIONLINT = shlex.quote(str(TOOLS / "bin" / "actionlint"))
PYTHON_3_11 = shutil.which("python3.11", path=TOOLS / "bin") or "python3.11"
PYTHON_3_14 = str(TOOLS / "bin" / "python3.14")
PINNED = "--constraint ops/constraints.txt"
#: An existing .venv keeps its interpreter.
REQUIRE_3_11 = "import sys; sys.exit(sys.version_info[:2] != (3, 11) and 'CI needs Python 3.11 in .venv; delete .venv')"
BOOTSTRAP = [
    f"PYTHON={shlex.quote(PYTHON_3_11)} ops/bootstrap test",
    shlex.join([".venv/bin/python", "-c", REQUIRE_3_11]),
    # This imports every core test with only the packages that ./ops/test installs. The lane `lowest` runs them all.
    "CI=true STREAMMESH_TEST_VENV=.venv ./ops/test --set core -k quickstart",
]

#: The extras whose lower bounds are tested. The others bring libraries that set higher bounds themselves.
LOWEST_EXTRAS = ("cli", "memory", "fast", "reload", "pydantic", "rq", "otel", "web", "django")
#: Tests of these extras, of redis-py's connections, and of code that 3.14 does not run: the backport of django.tasks,
#: event loop policies, copies of frame locals and the watchdog's interrupts on 3.11.
LOWEST_TESTS = """
    agent/test_tracing.py  cli/test_parameters.py  integrations/test_django.py  isolation/test_libraries.py
    rq/test_queues.py  runs/test_generators.py  runs/test_object_ownership.py  runs/test_watchdog.py
    scheduling/test_recurrence.py  serialization/test_pydantic_models.py  sql/test_django_backend.py
    store/test_direct_socket.py  store/test_redis_internals.py  store/test_redis_py_versions.py  store/test_tls.py
    testing/test_until_idle.py  web/test_server.py
""".split()  # noqa: SIM905
LOWEST_TEST_PACKAGES = "httpx numpy opentelemetry-sdk psycopg[binary,pool] sqlalchemy[asyncio]"
#: By extra: the libraries whose private names we use. The main lane has their pinned versions.
LIBRARIES = {"pydantic-ai": "pydantic-ai-slim", "mcp": "mcp"}
LIBRARY_TESTS = (
    "tests/integrations/test_library_api.py tests/integrations/test_pydantic_ai.py tests/gateway/test_mcp.py"
    " -k 'not kill and not conformance'"
)
#: Many tests wait for servers and child processes, so four processes leave two cores partly idle.
PARALLEL = "--parallel -n 6"
# The ID of a test's variant contains the path of its server, so -k selects the variants for Redis 8.
REDIS_8_TESTS = "--parallel -n 3 -m 'not slow' -k redis8 tests/lua"


def lower_bounds(extras: Sequence[str]) -> dict[str, str]:
    """Return a pin at the lower bound of each dependency, and of each package in ``extras``, by package."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    optional = (requirement for extra in extras for requirement in project["optional-dependencies"][extra])
    bounds = (re.match(r"([\w-]+)(?:\[.*\])?>=([\d.]+)", line) for line in (*project["dependencies"], *optional))
    return {bound[1]: f"{bound[1]}=={bound[2]}" for bound in bounds if bound}


INSTALL_LOWEST = install_in(
    "lowest",
    PYTHON_3_11,
    shlex.join([*lower_bounds(LOWEST_EXTRAS).values(), *LOWEST_TEST_PACKAGES.split()]),
    ["test", *LOWEST_EXTRAS],
)
LOWEST_LIBRARIES = shlex.join(lower_bounds([extra])[package] for extra, package in LIBRARIES.items())
INSTALL_LIBRARIES = install_in("libraries", PYTHON_3_14, f"{LOWEST_LIBRARIES} httpx", ["test", *LIBRARIES])
INSTALL_3_14 = install_in("3.14", PYTHON_3_14, PINNED)
LANES = [
    Lane(
        "gate",
        [f"{ACTIONLINT} .github/workflows/test.yml", run_tests_in("3.14", "--gate")],
        setup=INSTALL_3_14,
        is_gate=True,
    ),
    Lane("bootstrap", [], setup=BOOTSTRAP),
    Lane(
        "lowest",
        [
            run_tests_in("lowest"),
            run_tests_in("lowest", "--parallel --realtime omit " + " ".join(f"tests/{file}" for file in LOWEST_TESTS)),
        ],
        setup=INSTALL_LOWEST,
    ),
    Lane(
        "libraries",
        [run_tests_in("libraries", f"--parallel -n 2 {LIBRARY_TESTS}")],
        setup=INSTALL_LIBRARIES,
        alongside="lowest",
    ),
    Lane(
        "python3.14",
        [run_tests_in("3.14", f"{PARALLEL} --durations=50 --models --except-set gate --realtime omit")],
        setup=INSTALL_3_14,
    ),
    # One process for each core. The setups of the earlier lanes have ended, so nothing else runs.
    Lane("realtime", [run_tests_in("3.14", "--parallel -n 2 --durations=10 --realtime only")], setup=INSTALL_3_14),
    Lane(
        "redis8",
        [f"env STREAMMESH_TEST_SERVERS={REDIS_8} {run_tests_in('3.14', REDIS_8_TESTS)}"],
        setup=INSTALL_3_14,
        alongside="lowest",
    ),
]

if __name__ == "__main__":
    sys.exit(main(LANES, sys.argv[1:]))
