"""The lanes of ops/release."""

from __future__ import annotations

import os
import re
import secrets
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Sequence

from ops.lanes import PINNED, PYTHON_3_11, PYTHON_3_14, ROOT, TOOLS, Lane, install_in, main, run_tests_in

#: The extras whose lower bounds are tested. The others bring libraries that set higher bounds themselves.
LOWEST_EXTRAS = ("cli", "memory", "fast", "reload", "pydantic", "rq", "otel", "web", "django")
#: Tests of these extras, of redis-py's connections, and of code that 3.14 does not run: the backport of django.tasks,
#: event loop policies, copies of frame locals and the watchdog's interrupts on 3.11.
LOWEST_TESTS = """
    agent/test_broken_loops.py  agent/test_tracing.py  cli/test_parameters.py  integrations/test_django.py
    isolation/test_libraries.py
    rq/test_queues.py  runs/test_generators.py  runs/test_object_ownership.py  runs/test_watchdog.py
    scheduling/test_recurrence.py  serialization/test_pydantic_models.py  sql/test_django_backend.py
    store/test_direct_socket.py  store/test_redis_internals.py  store/test_redis_py_versions.py  store/test_tls.py
    testing/test_until_idle.py  web/test_server.py
""".split()  # noqa: SIM905
LOWEST_TEST_PACKAGES = "httpx numpy opentelemetry-sdk psycopg[binary,pool] sqlalchemy[asyncio]"
#: By extra: the libraries whose private names we use. CI has their pinned versions.
LIBRARIES = {"pydantic-ai": "pydantic-ai-slim", "mcp": "mcp"}
LIBRARY_TESTS = (
    "tests/integrations/test_library_api.py tests/integrations/test_pydantic_ai.py tests/gateway/test_mcp.py"
    " -k 'not kill and not conformance'"
)
REDIS_8 = shlex.quote(str(TOOLS / "redis8" / "bin" / "redis-server"))
# The ID of a test's variant contains the path of its server, so -k selects the variants for Redis 8.
REDIS_8_TESTS = "--parallel -n 3 -m 'not slow' -k redis8 tests/lua"
#: The slow tests that a release needs. One case of each runs, and ops/soak has the others.
SLOW_TESTS = {
    "chaos": """
        chaos/test_smoke.py::test_cluster_failovers_lose_no_confirmed_task
        chaos/test_runs.py
        chaos/test_sagas.py
        sql/test_books.py::test_failovers_are_harmless_with_a_plain_url
    """,
    "upgrade": "releases/test_installation.py  releases/test_rolling_upgrade.py  typing",
}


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
INSTALL_NEWEST = install_in("newest", PYTHON_3_14, "--upgrade")


def newest(name: str, *arguments: str) -> Lane:
    return Lane(name, [run_tests_in("newest", words) for words in arguments], setup=INSTALL_NEWEST)


def paths(names: Sequence[str]) -> str:
    return " ".join(f"tests/{name}" for name in names)


LANES = [
    newest("compose", "-m docker tests/ops"),
    newest("all", "--parallel -n 5 --models --realtime omit"),
    newest("realtime", "--parallel -n 2 --realtime only"),
    newest("cluster", "--parallel --cluster tests/lua tests/contract"),
    *(newest(name, f"--parallel -n 2 --ci -m slow {paths(tests.split())}") for name, tests in SLOW_TESTS.items()),
    Lane(
        "redis8",
        [f"env STREAMMESH_TEST_SERVERS={REDIS_8} {run_tests_in('newest', REDIS_8_TESTS)}"],
        setup=INSTALL_NEWEST,
    ),
    # This imports every core test with only the packages that ./ops/test installs. The next lane runs them all.
    Lane(
        "core",
        [run_tests_in("core", "--set core -k quickstart")],
        setup=install_in("core", PYTHON_3_11, PINNED, ["test"]),
    ),
    Lane(
        "lowest",
        [run_tests_in("lowest"), run_tests_in("lowest", f"--parallel --realtime omit {paths(LOWEST_TESTS)}")],
        setup=INSTALL_LOWEST,
    ),
    Lane("libraries", [run_tests_in("libraries", f"--parallel -n 2 {LIBRARY_TESTS}")], setup=INSTALL_LIBRARIES),
]

if __name__ == "__main__":
    if subprocess.check_output(["git", "rev-parse", "--is-shallow-repository"], cwd=ROOT).strip() != b"false":
        sys.exit("The compatibility tests need the commits of earlier releases. Run `git fetch --unshallow` first.")
    seed = os.environ.setdefault("STREAMMESH_TEST_SEED", str(1 + secrets.randbelow(99_999)))
    if code := main(LANES, sys.argv[1:]):
        print(
            "After a repair, run only the failed test's folder, and then .ci/run. Use the lane's command, as in:\n"
            f"    STREAMMESH_TEST_SEED={seed} {run_tests_in('newest', '--parallel tests/FOLDER').removeprefix('env ')}"
        )
    sys.exit(code)
