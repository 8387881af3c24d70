"""Builds, starts, scales and drains compose.yaml on a Docker engine while containers are killed. Needs --docker.

`DOCKER_HOST` selects the engine. The image is built on the host network, so that it can reach the package index.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

import streammesh
from tests.docs.test_pages import SERVICE, SERVICE_COMPOSE, SERVICE_DOCKERFILE, save, typed
from tests.support.compose import compose_program
from tests.support.eventually import eventually_sync
from tests.support.servers import free_port

ROOT = Path(__file__).resolve().parents[2]
DOCUMENTS = 12
ASK_IMAGE = "streammesh-ask:test"

pytestmark = [pytest.mark.docker, pytest.mark.timeout(1800)]


def docker(*words: str, timeout: float = 900) -> str:
    done = subprocess.run(["docker", *words], capture_output=True, text=True, timeout=timeout, cwd=ROOT, check=False)
    assert done.returncode == 0, f"docker {' '.join(words)}: {done.stdout}{done.stderr}"
    return done.stdout.strip()


class Project:
    """One project of Compose, with an environment such as a user has who works with the command line beside it."""

    def __init__(self, folder: Path, image: str) -> None:
        self.name = f"streammesh-test-{secrets.token_hex(3)}"
        self.port = free_port()
        self._program = compose_program()
        own = {name: value for name, value in os.environ.items() if not name.startswith(("STREAMMESH_", "COMPOSE_"))}
        self._environment = own | {
            "COMPOSE_PROJECT_NAME": self.name,
            "STREAMMESH_IMAGE": image,
            "STREAMMESH_ASK_IMAGE": ASK_IMAGE,
            "STREAMMESH_PORT": str(self.port),
            "STREAMMESH_CONSOLE_PORT": str(free_port()),
            "STREAMMESH_NET": f"172.30.{secrets.randbelow(250)}",
            "STREAMMESH_DOCUMENTS": str(folder),
            "STREAMMESH_REDIS_URL": f"redis://127.0.0.1:{self.port}/0",
        }

    def __call__(self, *words: str, timeout: float = 600, good: tuple[int, ...] = (0,)) -> str:
        done = subprocess.run(
            [*self._program, *words],
            env=self._environment,
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
        )
        assert done.returncode in good, f"{' '.join(words)}: {done.returncode}\n{done.stdout}\n{done.stderr[-3000:]}"
        return done.stdout

    def choose(self, profile: str) -> None:
        """From now on the servers are those of that profile."""
        self._environment["COMPOSE_PROFILES"] = profile

    def read_variables(self, file: Path) -> None:
        self._program = [*self._program, "--env-file", str(file)]

    def streammesh(self, *words: str, good: tuple[int, ...] = (0,)) -> str:
        return self("exec", "-T", "reader", "streammesh", *words, good=good)

    def containers(self) -> dict[str, tuple[str, int]]:
        """Name -> state and exit code."""
        ids = docker("ps", "-aq", "--filter", f"label=com.docker.compose.project={self.name}").split()
        found = json.loads(docker("inspect", *ids)) if ids else []
        return {
            one["Name"].removeprefix(f"/{self.name}-"): (one["State"]["Status"], one["State"]["ExitCode"])
            for one in found
        }


@pytest.fixture(scope="module")
def image() -> str:
    if shutil.which("docker") is None:
        pytest.skip("needs Docker (apt-get install docker.io)")
    docker("info", timeout=30)
    tag = "streammesh:test"
    docker("build", "--quiet", "--network", "host", "-f", "ops/Dockerfile", "-t", tag, ".")
    return tag


@pytest.fixture
def project(tmp_path: Path, image: str) -> Iterator[Project]:
    tmp_path.chmod(0o755)
    for number in range(DOCUMENTS):
        text = (
            f"Part {number} tells of the mesh. A mesh of agents shares its work. The work of part {number} is done "
            "in steps."
        )
        (tmp_path / f"part-{number:02}.md").write_text(f"# Part {number}\n\n{text}\n")
    project = Project(tmp_path, image)
    try:
        yield project
    finally:
        project("down", "--volumes", "--timeout", "5", good=(0, 1))


def test_a_process_in_the_image_compiles_no_module(image: str) -> None:
    program = "python -v -c 'import streammesh.sync, streammesh.agent.assembly' 2>&1"
    lines = docker("run", "--rm", "--network", "none", image, "sh", "-c", program).splitlines()
    loaded = [line for line in lines if line.startswith("# code object from")]
    assert len(loaded) > 100
    assert [line for line in loaded if ".pyc" not in line] == []


def test_the_first_process_of_the_image_is_an_init(image: str) -> None:
    assert docker("run", "--rm", "--network", "none", image, "cat", "/proc/1/comm") == "dumb-init"


def test_example_workflow_survives_a_killed_container_and_compose_down_drains_the_agents(project: Project) -> None:
    project("up", "-d", "--wait", "--wait-timeout", "300", "--scale", "summarizer=5")
    agents = project.streammesh("agents", "ls", "--json").splitlines()
    assert sorted(json.loads(one)["name"] for one in agents).count("summarizer") == 5
    assert all(json.loads(one)["state"] == "ready" for one in agents)

    project.streammesh("run", "start", "digest", "folder=/documents", "title=Parts", "--id", "parts", "-q")
    eventually_sync(lambda: '"done"' in project.streammesh("run", "show", "parts", "--json"), timeout=120)
    docker("kill", f"{project.name}-summarizer-2")
    said = json.loads(project.streammesh("run", "wait", "parts", "--timeout", "5m", "--json", good=(0, 1, 5)))
    assert said["state"] == "succeeded", said
    assert (said["result"]["documents"], said["result"]["refused"]) == (DOCUMENTS, [])
    # Its folder is all that the reader reads.
    project.streammesh("call", "read-document", "path=/etc/passwd", good=(1,))

    # Redis requires the password, and agents cannot reach other networks.
    server = f"{project.name}-valkey-1"
    assert "NOAUTH" in docker("exec", server, "valkey-cli", "ping")
    ask = "REDISCLI_AUTH=$(cat /run/streammesh/password) valkey-cli --user streammesh"
    assert "NOPERM" in docker("exec", server, "sh", "-c", f"{ask} flushall")
    # The routing table proves nothing: before Docker 25, an internal network has a default route behind a firewall.
    networks = json.loads(docker("inspect", f"{project.name}-critic-1"))[0]["NetworkSettings"]["Networks"]
    assert [network["Internal"] for network in json.loads(docker("network", "inspect", *networks))] == [True]

    project("stop", "--timeout", "60")
    ended = project.containers()
    assert ended.pop("summarizer-2") == ("exited", 137)
    assert ended.pop("valkey-1")[0] == "exited"
    assert set(ended.values()) == {("exited", 143)}, ended
    project("down", "--volumes")
    assert project.containers() == {}


def test_a_call_through_the_gateway_appears_in_the_console(project: Project) -> None:
    project.choose("gateway")
    project("up", "-d", "--wait", "--wait-timeout", "300")

    def client(service: str, port: str, token_file: str, replica: int = 1) -> httpx.Client:
        address = project("port", "--index", str(replica), service, port).strip()
        token = project("exec", "-T", service, "cat", f"/run/streammesh/{token_file}").split()[-1]
        headers = {"Authorization": f"Bearer {token}"}
        return httpx.Client(base_url=f"http://{address}", headers=headers, timeout=60, trust_env=False)

    with (
        client("gateway", "8000", "gateway-tokens") as first,
        client("gateway", "8000", "gateway-tokens", replica=2) as second,
        client("console", "8080", "console-token") as console,
    ):
        assert first.get("/v1/calls", headers={"Authorization": "Bearer wrong"}).status_code == 401
        started = first.post("/v1/start/digest", json={"folder": "/documents", "title": "Parts"}).raise_for_status()
        call = f"/v1/calls/{started.json()['id']}"
        eventually_sync(lambda: second.get(call).json()["state"] not in ("submitted", "working"), timeout=300)
        assert second.get(call).json()["result"]["documents"] == DOCUMENTS

        [run] = project.streammesh("run", "ls", "--workflow", "digest", "--state", "succeeded", "-q").split()
        assert "succeeded" in console.get(f"/runs/{run}").raise_for_status().text
        assert f"<td>{streammesh.__version__}</td>" in console.get("/agents").raise_for_status().text
        assert console.get("/agents", headers={"Authorization": "Bearer wrong"}).status_code == 401


def test_the_history_reaches_postgres_after_its_container_was_killed(project: Project) -> None:
    project.read_variables(ROOT / "ops" / "postgres.env")
    project("up", "-d", "--wait", "--wait-timeout", "300")
    docker("kill", f"{project.name}-postgres-1")
    project.streammesh("run", "start", "digest", "folder=/documents", "title=Parts", "--id", "parts", "--wait")
    docker("start", f"{project.name}-postgres-1")
    query = "SELECT state, result->'documents' FROM streammesh_runs WHERE run_id = 'parts'"
    psql = ("exec", "-T", "postgres", "psql", "-Atc", query)
    eventually_sync(lambda: project(*psql, good=(0, 2)).strip() == f"succeeded|{DOCUMENTS}", timeout=120)
    assert "parts" in project.streammesh("archive", "ls", "--workflow", "digest", "-q").split()
    project("stop", "--timeout", "60")
    assert project.containers()["postgres-1"] == ("exited", 0)


@pytest.mark.parametrize(("profile", "primary"), [("ha", "valkey"), ("cluster", "node-1")])
def test_example_workflow_survives_a_killed_redis_primary(project: Project, profile: str, primary: str) -> None:
    """Another one takes over. The work ends while the first one is down, which then returns as a replica."""
    project.choose(profile)
    project("up", "-d", "--wait", "--wait-timeout", "300")
    project.streammesh("doctor", good=(0, 1))
    project.streammesh("run", "start", "digest", "folder=/documents", "title=Parts", "--id", "parts", "-q")
    eventually_sync(lambda: '"done"' in project.streammesh("run", "show", "parts", "--json"), timeout=120)
    docker("kill", f"{project.name}-{primary}-1")
    eventually_sync(lambda: "work continues" in project.streammesh("doctor", good=range(9)), timeout=120)
    said = json.loads(project.streammesh("run", "wait", "parts", "--timeout", "5m", "--json", good=(0, 1, 5)))
    assert (said["state"], said["result"]["documents"]) == ("succeeded", DOCUMENTS), said
    for _ in range(6):  # on any shard
        assert project.streammesh("call", "count-terms", "text=one two", "--timeout", "30s")
    docker("start", f"{project.name}-{primary}-1")
    # Until it has all data, it confirms no write.
    ask = "REDISCLI_AUTH=$(cat /run/streammesh/password) valkey-cli --user streammesh role"
    eventually_sync(
        lambda: docker("exec", f"{project.name}-{primary}-1", "sh", "-c", ask).split()[:4:3] == ["slave", "connected"],
        timeout=60,
    )
    assert project.streammesh("call", "count-terms", "text=one two", "--timeout", "30s")
    project("stop", "--timeout", "60")


def test_the_ask_profile_shares_its_batches_and_waits_for_a_killed_role(project: Project, tmp_path: Path) -> None:
    docker(
        "build",
        "-q",
        "--network",
        "host",
        "-f",
        "ops/Dockerfile",
        "--build-arg",
        "WITH_MODEL=yes",
        "-t",
        ASK_IMAGE,
        ".",
    )
    (tmp_path / "refunds.md").write_text("Refunds take five days.\n")
    (tmp_path / "long.md").write_text("".join(f"# Crate {n}\n\nThis crate holds {n} apples.\n\n" for n in range(300)))

    def cli(*words: str) -> str:
        return project("exec", "-T", "ask", "streammesh", *words)

    try:
        project("up", "-d", "--wait", "--scale", "embedder=2", "ask")
    finally:
        project.choose("ask")
    ask = "run", "start", "ask", "question=When do I get my money back?"
    first = json.loads(cli(*ask, "--wait"))
    assert first["passages"][0]["path"] == "refunds.md"
    assert len(set(re.findall(r"embedder\.\d+", cli("--json", "task", "ls")))) == 2

    docker("kill", f"{project.name}-semantic-1")
    cli(*ask, "--id", "again")
    eventually_sync(lambda: "semantic" in cli("run", "explain", "again"), timeout=120)
    project("up", "-d", "--wait", "--scale", "semantic=2", "ask")
    assert json.loads(cli("run", "wait", "again")) == first | {"index": first["index"] | {"changed": 0, "embedded": 0}}


def test_the_service_guide_deploys_survives_a_killed_container_and_releases(image: str, tmp_path: Path) -> None:
    port, name, program = free_port(), f"refunds{secrets.token_hex(3)}", compose_program()
    lines = typed(SERVICE.blocks[SERVICE.blocks.index(SERVICE_COMPOSE) :])
    [request] = (line.command for line in lines if line.command.startswith("curl"))
    script = "\necho; echo ---\n".join([*(line.command for line in lines), request])
    files = {"compose.yaml": SERVICE_COMPOSE.text, "Dockerfile": SERVICE_DOCKERFILE.text, "script": script}
    for shown, used in {
        "127.0.0.1:8000": f"127.0.0.1:{port}",
        "localhost:8000": f"127.0.0.1:{port}",
        "streammesh:local": image,
        "name: refunds": f"name: {name}",
        "refunds-agent": f"{name}-agent",
        "docker build": "docker build --network host",
        "docker compose": shlex.join(program),
    }.items():
        files = {file: text.replace(shown, used) for file, text in files.items()}
    save(SERVICE.blocks, tmp_path)
    for file, text in files.items():
        (tmp_path / file).write_text(text)
    try:
        printed = subprocess.check_output(["sh", "-e", "script"], cwd=tmp_path, stdin=subprocess.DEVNULL, timeout=1500)
    finally:
        subprocess.run([*program, "down", "--volumes"], cwd=tmp_path, timeout=300, check=True)
    *_, opened, _, question, journal, _, replay, _, _, _, _, closed = printed.decode().split("---\n")
    assert (opened.strip(), closed.strip()) == ('"open"', '"paid"')
    assert "Refund 20000 cents" in question
    assert "More than 100 EUR" in journal
    assert "1 of 1 runs match" in replay
