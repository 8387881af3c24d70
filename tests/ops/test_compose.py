"""Compose accepts compose.yaml, the file has the required settings, and its commands work as plain processes.

No Docker engine is needed. The Compose binary resolves the file, and the tests check the result. They then start it
without containers, with the same commands, replica counts, probes and stop signals.
"""

from __future__ import annotations

import json
import os
import pkgutil
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Any
from urllib.request import Request, urlopen

import pytest
import redis
from redis.exceptions import NoPermissionError

from streammesh import sync
from streammesh.store.headroom import HEADROOM_SHARE
from streammesh.store.permission_check import LOOKING, RIGHTS
from tests.support.compose import compose_program
from tests.support.eventually import eventually_sync
from tests.support.servers import Server, free_port

ROOT = Path(__file__).resolve().parents[2]
CLEAN = {name: value for name, value in os.environ.items() if not name.startswith(("STREAMMESH_", "COMPOSE_"))}
DRAINED = 143  # the exit code of an agent that was terminated and has handed back or finished all it held


def compose(
    *arguments: str, file: Path = ROOT / "compose.yaml", environment: Mapping[str, str] = MappingProxyType({})
) -> subprocess.CompletedProcess[str]:
    """Run Compose on `file` with nothing but `environment` to fill in."""
    command = [*compose_program(), "--project-directory", str(ROOT), "--file", str(file), *arguments]
    return subprocess.run(
        command, env={**CLEAN, **environment}, capture_output=True, text=True, timeout=60, check=False
    )


def resolve(**environment: str) -> dict[str, Any]:
    done = compose("config", "--format", "json", environment=environment)
    assert done.returncode == 0, done.stderr
    resolved: dict[str, Any] = json.loads(done.stdout)
    return resolved


@pytest.fixture(scope="module")
def resolved() -> dict[str, Any]:
    return resolve()


@pytest.fixture(scope="module")
def agents(resolved: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """The services that are agents."""
    return {name: service for name, service in resolved["services"].items() if name not in ("valkey", "console")}


def option(service: dict[str, Any], name: str) -> str:
    """The value of `name` on the service's command line."""
    command: list[str] = service["command"]
    return command[command.index(name) + 1]


def seconds(duration: str) -> float:
    """Compose's own way to write a duration, as in 1m30s."""
    units = {"h": 3600, "m": 60, "s": 1}
    return sum(int(number) * units[unit] for number, unit in re.findall(r"(\d+)([hms])", duration))


def test_compose_accepts_the_file() -> None:
    done = compose("config", "--quiet")
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.parametrize("key", ["stop_grace_period", "replicas", "healthcheck", "read_only", "cap_drop", "test"])
def test_compose_rejects_the_file_when_a_key_is_misspelled(key: str, tmp_path: Path) -> None:
    """Or the test above would prove nothing."""
    text, count = re.subn(rf"\b{key}:", f"{key}x:", (ROOT / "compose.yaml").read_text())
    assert count
    misspelt = tmp_path / "compose.yaml"
    misspelt.write_text(text)
    done = compose("config", "--quiet", file=misspelt)
    assert done.returncode != 0
    assert f"{key}x" in done.stderr


def test_compose_has_one_service_for_each_agent_in_the_workers_package(agents: dict[str, dict[str, Any]]) -> None:
    """The librarian has no capability of its own: it is the others in one process, for a machine without Compose."""
    in_workers = {
        path.stem
        for path in (ROOT / "workers").glob("*.py")
        if re.search(r"@agent\.(capability|workflow)\(", path.read_text())
    } - {"panel"}  # an example for `ops/demo --agents`, which needs an extra that the image lacks
    assert {option(service, "--app") for service in agents.values()} == {f"workers.{name}:agent" for name in in_workers}
    assert set(agents) == in_workers


@pytest.mark.parametrize(
    ("profile", "servers"),
    [
        ("ha", {"replica-1", "replica-2", "sentinel-1", "sentinel-2", "sentinel-3"}),
        ("cluster", {f"node-{number}" for number in range(1, 10)}),
    ],
)
def test_ha_and_cluster_profiles_add_redundant_servers(
    resolved: dict[str, Any], profile: str, servers: set[str]
) -> None:
    services = resolve(COMPOSE_PROFILES=profile)["services"]
    assert set(services) == {*resolved["services"], *servers}
    check_rights({name: services[name] for name in servers})
    for name in servers:
        one = services[name]
        assert one["hostname"] == name
        assert one["networks"]["mesh"]["ipv4_address"], "another one knows it by that"
        assert one["depends_on"]["valkey"]["condition"] == "service_healthy", "it has made the passwords"
        data = {mount["target"]: mount["source"] for mount in one["volumes"]}
        assert data["/data"] == name
        assert (ROOT / one["command"][1].removeprefix("/")).is_file()
        assert "ports" not in one
    for name in resolved["services"].keys() - {"valkey"}:
        waits = services[name]["depends_on"]
        assert {other for other in waits if other in servers} == servers - {"replica-1", "replica-2"}


def test_the_ask_profile_adds_scalable_agents_of_which_only_the_writer_reaches_outside(resolved) -> None:
    services = resolve(COMPOSE_PROFILES="ask")["services"]
    added = {name: service for name, service in services.items() if name not in resolved["services"]}
    check_rights(added)
    test_every_agent_can_be_scaled(added)
    assert {name: pkgutil.resolve_name(option(added[name], "--app")).name for name in added} == {
        name: name for name in ("ask", *added["ask"]["depends_on"])
    }
    assert [name for name in added if list(added[name]["networks"]) != ["mesh"]] == ["writer"]


def test_agents_have_the_expected_replica_counts(agents: dict[str, dict[str, Any]]) -> None:
    replicas = {name: service["deploy"]["replicas"] for name, service in agents.items()}
    assert replicas == {"reader": 1, "keywords": 2, "summarizer": 3, "critic": 3, "editor": 1, "digest": 2}


def test_every_agent_can_be_scaled(agents: dict[str, dict[str, Any]]) -> None:
    """A name or a published port can be held by one container only."""
    for service in agents.values():
        assert "container_name" not in service
        assert "ports" not in service


def test_stop_grace_period_exceeds_the_agent_grace_period(agents: dict[str, dict[str, Any]]) -> None:
    for service in agents.values():
        assert seconds(service["stop_grace_period"]) >= float(option(service, "--grace")) + 10


def test_services_have_minimal_privileges(resolved: dict[str, Any]) -> None:
    check_rights(resolved["services"])


def check_rights(services: Mapping[str, dict[str, Any]]) -> None:
    """They run as somebody without rights, and change nothing but their volumes."""
    for name, service in services.items():
        assert re.fullmatch(r"[1-9]\d*:[1-9]\d*", service["user"]), f"{name} must run as a numeric user other than root"
        assert service["read_only"] is True
        assert service["cap_drop"] == ["ALL"]
        assert "cap_add" not in service
        assert "privileged" not in service
        assert service["security_opt"] == ["no-new-privileges:true"]
        assert service["init"] is True
        assert service["restart"] == "unless-stopped"
        assert all(mount["type"] == "volume" or mount["read_only"] for mount in service.get("volumes", ()))


def test_ports_bind_to_loopback_and_the_environment_has_no_secrets(resolved: dict[str, Any]) -> None:
    published = [port for service in resolved["services"].values() for port in service.get("ports", ())]
    assert [port["host_ip"] for port in published] == ["127.0.0.1", "127.0.0.1"]
    written = {entry for service in resolved["services"].values() for entry in service.get("environment", {}).items()}
    assert written == {
        ("STREAMMESH_REDIS_URL_FILE", "/run/streammesh/url"),
        ("STREAMMESH_STORAGE_URL", ""),
        ("STREAMMESH_NAMESPACE", "mesh"),
        ("STREAMMESH_DOCUMENTS", "/documents"),
    }


def test_agents_are_on_an_internal_network(resolved: dict[str, Any], agents: dict[str, dict[str, Any]]) -> None:
    assert resolved["networks"]["mesh"]["internal"] is True
    assert all(list(service["networks"]) == ["mesh"] for service in agents.values())
    assert set(resolved["services"]["valkey"]["networks"]) == {"mesh", "loopback"}


def test_password_file_is_read_only_for_agents(resolved: dict[str, Any], agents: dict[str, dict[str, Any]]) -> None:
    for name, service in resolved["services"].items():
        (secret,) = [mount for mount in service["volumes"] if mount["source"] == "secret"]
        assert secret["target"] == "/run/streammesh"
        assert secret.get("read_only", False) is (name in agents or name == "console")
    assert resolved["volumes"]["secret"]["driver_opts"]["type"] == "tmpfs"


def test_server_memory_limit_exceeds_maxmemory(resolved: dict[str, Any]) -> None:
    """Accepted work uses the headroom, and a rewrite of the append-only file copies what changes meanwhile."""
    valkey = resolved["services"]["valkey"]
    assert option(valkey, "--maxmemory") == "1gb"
    assert int(valkey["mem_limit"]) >= 2 * (1 + HEADROOM_SHARE) * 2**30


def test_documents_folder_is_mounted_in_the_reader_service(resolved: dict[str, Any]) -> None:
    reader = resolved["services"]["reader"]
    assert reader["environment"]["STREAMMESH_DOCUMENTS"] in {mount["target"] for mount in reader["volumes"]}


def test_agents_use_the_ready_probe_and_wait_for_a_healthy_server(agents: dict[str, dict[str, Any]]) -> None:
    for service in agents.values():
        assert service["healthcheck"]["test"][:4] == ["CMD", "python", "-m", "streammesh.health"]
        assert service["healthcheck"]["test"][-1] == option(service, "--ready-file")
        assert service["depends_on"]["valkey"]["condition"] == "service_healthy"


def test_server_persists_data_and_never_evicts(resolved: dict[str, Any]) -> None:
    valkey = resolved["services"]["valkey"]
    assert option(valkey, "--appendonly") == "yes"
    assert option(valkey, "--appendfsync") == "always"
    assert option(valkey, "--maxmemory-policy") == "noeviction"
    assert ("volume", "valkey", "/data") in [
        (mount["type"], mount["source"], mount["target"]) for mount in valkey["volumes"]
    ]
    assert valkey["healthcheck"]["test"][0] == "CMD-SHELL"
    assert valkey["healthcheck"]["test"][1].endswith("valkey-cli --user streammesh -e ping")


def test_environment_overrides_reach_the_services() -> None:
    services = resolve(
        STREAMMESH_REDIS_URL="redis://elsewhere:6379/3",
        STREAMMESH_STORAGE_URL="file:///elsewhere",
        STREAMMESH_NAMESPACE="orders",
        STREAMMESH_PORT="7000",
        STREAMMESH_DOCUMENTS="/srv/documents",
        STREAMMESH_IMAGE="registry.example/streammesh:1",
        STREAMMESH_MAXMEMORY="4gb",
        STREAMMESH_MEMORY="8gb",
        STREAMMESH_APPENDFSYNC="everysec",
    )["services"]
    # The URL is that of the command line outside.
    assert services["critic"]["environment"] == {
        "STREAMMESH_REDIS_URL_FILE": "/run/streammesh/url",
        "STREAMMESH_STORAGE_URL": "",
        "STREAMMESH_NAMESPACE": "orders",
    }
    assert services["critic"]["image"] == "registry.example/streammesh:1"
    assert services["valkey"]["ports"][0]["published"] == "7000"
    assert option(services["valkey"], "--appendfsync") == "everysec"
    assert (option(services["valkey"], "--maxmemory"), services["valkey"]["mem_limit"]) == ("4gb", str(8 * 2**30))
    assert "/srv/documents" in [mount["source"] for mount in services["reader"]["volumes"]]


def test_dockerfile_copies_exactly_the_paths_that_dockerignore_allows(agents: dict[str, dict[str, Any]]) -> None:
    visible = {line[1:] for line in (ROOT / ".dockerignore").read_text().splitlines() if line.startswith("!")}
    lines = (ROOT / "ops" / "Dockerfile").read_text().splitlines()
    copied = {word for line in lines if re.match(r"COPY (?!--from)", line) for word in line.split()[1:-1]}
    assert {name.partition("/")[0] for name in copied} == visible
    assert all((ROOT / name).exists() for name in copied)
    for service in agents.values():
        assert service["build"]["dockerfile"] == "ops/Dockerfile"
        assert f"USER {service['user']}" in lines


class Replica:
    """One container of an agent service, as a plain process: its command, its environment, its own /tmp/ready."""

    def __init__(self, service: dict[str, Any], name: str, url: str, directory: Path) -> None:
        self.name = name
        self.ready_file = directory / f"{name}.ready"
        self.log = directory / f"{name}.log"
        self._paths = {option(service, "--ready-file"): str(self.ready_file), "python": sys.executable}
        self._probe = self._here(service["healthcheck"]["test"][1:])
        self.grace = seconds(service["stop_grace_period"])
        environment = CLEAN | service["environment"] | {"STREAMMESH_REDIS_URL": url, "STREAMMESH_DOCUMENTS": str(ROOT)}
        assert service["command"][0] == "streammesh"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [sys.executable, "-m", *self._here(service["command"])],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _here(self, command: list[str]) -> list[str]:
        return [self._paths.get(word, word) for word in command]

    def healthy(self) -> bool:
        assert self.process.poll() is None, f"{self.name} ended with {self.process.returncode}:\n{self.words()}"
        return subprocess.run(self._probe, cwd=ROOT, capture_output=True, timeout=20, check=False).returncode == 0

    def words(self) -> str:
        return self.log.read_text(errors="replace")[-3000:]

    def left_running(self) -> bool:
        """Whether any process of its group is still there."""
        try:
            os.killpg(self.process.pid, 0)
        except ProcessLookupError:
            return False
        return True

    def kill(self) -> None:
        if self.left_running():
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait(timeout=10)


@pytest.fixture
def compose_server(resolved: dict[str, Any], tmp_path: Path) -> Iterator[Server]:
    """The server of the file: its command line, on a port and in a folder of this test."""
    shell, _, _, *words = resolved["services"]["valkey"]["command"]
    assert shell == "sh"
    options = {name.removeprefix("--"): value for name, value in zip(words[::2], words[1::2], strict=True)}
    secret = tmp_path / "secret"
    secret.mkdir()
    server = Server("valkey", tmp_path, options, through=["sh", str(ROOT / "ops" / "valkey.sh"), str(secret)])
    server.start()
    server.user = f"streammesh:{(secret / 'password').read_text()}@"
    try:
        yield server
    finally:
        server.stop()


def test_redis_user_has_only_the_required_permissions(compose_server: Server) -> None:
    with socket.create_connection(("127.0.0.1", compose_server.port), 5) as stranger:
        stranger.sendall(b"PING\r\n")
        assert stranger.recv(100).startswith(b"-NOAUTH")
    with redis.Redis.from_url(compose_server.url) as client:
        client.ping()
        for right in (*RIGHTS, *LOOKING.keys() - {"CONFIG GET"}):
            try:
                client.execute_command(*right.split())
            except NoPermissionError:
                pytest.fail(f"{right} is needed")
            except redis.ResponseError:
                # Without its arguments; but not refused.
                continue
        for forbidden in (
            "FLUSHALL",
            "FLUSHDB",
            "CONFIG GET maxmemory",
            "DEBUG SLEEP 0",
            "SHUTDOWN",
            "KEYS *",
            "MONITOR",
            "ACL LIST",
            "REPLICAOF NO ONE",
            "MODULE LIST",
            "SCRIPT FLUSH",
            "FUNCTION LIST",
            "SAVE",
            "CLIENT KILL ID 1",
            "SWAPDB 0 1",
            "SORT x",
            "PUBLISH x y",
        ):
            with pytest.raises(NoPermissionError):
                client.execute_command(*forbidden.split())


@pytest.mark.costly
@pytest.mark.full
def test_console_service_command_works_without_a_container(
    resolved: dict[str, Any], compose_server: Server, tmp_path: Path
) -> None:
    """With the token that the server's script makes, and the permissions of its user."""
    service, port, secret = resolved["services"]["console"], str(free_port()), tmp_path / "secret"
    assert [one["target"] for one in service["ports"]] == [int(option(service, "--port"))]
    assert "loopback" in service["networks"], "Docker publishes no port of an internal network"

    def local(words: list[str]) -> list[str]:
        moved = [word.replace("8080", port).replace("/run/streammesh", str(secret)) for word in words]
        return [word.replace("0.0.0.0", "127.0.0.1") for word in moved]

    environment = CLEAN | {"STREAMMESH_REDIS_URL": compose_server.url}
    probe = [sys.executable, *local(service["healthcheck"]["test"][2:])]
    with subprocess.Popen([sys.executable, "-m", *local(service["command"])], cwd=ROOT, env=environment) as console:
        try:
            eventually_sync(lambda: subprocess.run(probe, capture_output=True, check=False).returncode == 0)
            token = {"Authorization": f"Bearer {(secret / 'console-token').read_text()}"}
            with urlopen(Request(f"http://127.0.0.1:{port}/metrics", headers=token), timeout=20) as answer:
                assert b"streammesh_wakeup_needed" in answer.read()
        finally:
            console.terminate()
    assert console.returncode == DRAINED


def test_the_postgres_profile_is_the_storage_of_every_agent_and_has_no_network() -> None:
    profiles = ("--profile", "postgres", "--profile", "ask", "--profile", "gateway")
    done = compose("--env-file", str(ROOT / "ops" / "postgres.env"), *profiles, "config", "--format", "json")
    services = json.loads(done.stdout)["services"]
    check_rights({"postgres": services["postgres"]})
    assert services["postgres"]["network_mode"] == "none"
    del services["valkey"]
    [url] = {service["environment"]["STREAMMESH_STORAGE_URL"] for service in services.values()}
    assert url.endswith(f"?host={services['postgres']['environment']['PGHOST']}")
    assert services["digest"]["depends_on"]["postgres"]["condition"] == "service_healthy"


@pytest.fixture(scope="module")
def gateway() -> dict[str, Any]:
    service: dict[str, Any] = resolve(COMPOSE_PROFILES="gateway")["services"]["gateway"]
    return service


def test_the_gateway_can_be_scaled_and_listens_on_loopback_only(gateway: dict[str, Any]) -> None:
    check_rights({"gateway": gateway})
    (port,) = gateway["ports"]
    assert (port["host_ip"], port["target"]) == ("127.0.0.1", int(option(gateway, "--port")))
    assert not port.get("published")
    assert "container_name" not in gateway
    assert "loopback" in gateway["networks"]
    extras = re.search(r"pip install '\.\[([\w,]+)\]'", (ROOT / "ops" / "Dockerfile").read_text())[1]
    assert {"mcp", "a2a"} <= set(extras.split(","))


@pytest.mark.costly
@pytest.mark.full
def test_gateway_service_command_works_without_a_container(
    gateway: dict[str, Any], compose_server: Server, tmp_path: Path
) -> None:
    """With the token and secret that the server's script makes, and the permissions of its user."""
    port, secret = str(free_port()), tmp_path / "secret"

    def local(words: list[str]) -> list[str]:
        moved = [word.replace("8000", port).replace("/run/streammesh", str(secret)) for word in words]
        return [word.replace("0.0.0.0", "127.0.0.1") for word in moved]

    environment = CLEAN | {"STREAMMESH_REDIS_URL": compose_server.url}
    probe = [sys.executable, *local(gateway["healthcheck"]["test"][2:])]
    with subprocess.Popen([sys.executable, "-m", *local(gateway["command"])], cwd=ROOT, env=environment) as process:
        try:
            eventually_sync(lambda: subprocess.run(probe, capture_output=True, check=False).returncode == 0)
            token = (secret / "gateway-tokens").read_text().split()[1]
            headers = {"Authorization": f"Bearer {token}", "Host": "gateway:8000"}
            with urlopen(Request(f"http://127.0.0.1:{port}/v1/calls", headers=headers), timeout=20) as answer:
                assert json.load(answer)["calls"] == []
        finally:
            process.terminate()
    assert process.returncode == DRAINED


@pytest.mark.costly
@pytest.mark.full
def test_compose_service_commands_work_without_containers(
    agents: dict[str, dict[str, Any]], compose_server: Server, tmp_path: Path
) -> None:
    """The steps of `docker compose up`, a task of each kind of agent and `docker compose stop`, without containers."""
    replicas: list[Replica] = []
    try:
        for kind, service in agents.items():
            for number in range(service["deploy"]["replicas"]):
                replicas.append(Replica(service, f"{kind}-{number + 1}", compose_server.url, tmp_path))
        for replica in replicas:
            eventually_sync(replica.healthy, timeout=60, what=f"{replica.name} is ready")

        with sync.Mesh.connect(compose_server.url) as mesh:
            read = mesh.call("read-document", {"folder": str(ROOT), "path": "CHANGELOG.md"}, timeout=30)
            assert read["text"]
            assert mesh.call("count-terms", {"text": read["text"]}, timeout=30)

        for replica in replicas:
            replica.process.send_signal(signal.SIGTERM)
        for replica in replicas:
            assert replica.process.wait(timeout=replica.grace) == DRAINED, f"{replica.name}:\n{replica.words()}"
            assert not replica.ready_file.exists()
            assert not replica.left_running()
            assert "Traceback" not in replica.words()
    finally:
        for replica in replicas:
            replica.kill()
