"""Valid TLS certificates work, and each configuration mistake fails immediately with a suggested fix."""

from __future__ import annotations

import asyncio
import select
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis
from redis.asyncio.connection import Connection, SSLConnection
from redis.exceptions import ConnectionError as RedisConnectionError

from streammesh import Mesh
from streammesh.client.settings import from_env
from streammesh.errors import ConfigError, InvalidURL, ServerUnfit, StoreUnavailable
from streammesh.store.connections import connections_for
from streammesh.store.redis_internals import transport_of
from streammesh.store.server_errors import translate_error
from streammesh.store.sync_redis_client import blocking_client
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually
from tests.support.servers import Server, find_binary, free_port
from tests.support.steady_work import working
from tests.support.topologies import ask


class Certificates:
    """An authority, and certificates that it has signed, in a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # From Python 3.13 on, an authority has to say that it is one.
        usage = "-subj /CN=authority -addext keyUsage=critical,keyCertSign"
        self._openssl(f"req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.crt -days 2 {usage}")
        self._openssl("req -newkey rsa:2048 -nodes -keyout server.key -out server.csr -subj /CN=redis.test")

    def _openssl(self, words: str) -> None:
        subprocess.run(["openssl", *words.split()], cwd=self.folder, check=True, capture_output=True, timeout=60)

    def sign(self, name: str) -> None:
        """Make ``server.crt`` anew, for this name."""
        (self.folder / "names").write_text(f"subjectAltName={name}")
        self._openssl("x509 -req -in server.csr -CA ca.crt -CAkey ca.key -out server.crt -days 2 -extfile names")

    def server(self, **options: str) -> Server:
        port = free_port()
        folder = self.folder / str(port)
        folder.mkdir()
        files = {f"tls-{what}-file": str(self.folder / name) for what, name in FILES.items()}
        return Server("redis", folder, {"tls-port": str(port), "tls-auth-clients": "no", **files, **options})


FILES = {"cert": "server.crt", "key": "server.key", "ca-cert": "ca.crt"}


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    if shutil.which("openssl") is None or find_binary("redis") is None:
        pytest.skip("needs openssl and redis-server (apt-get install openssl redis-server)")
    return Certificates(tmp_path_factory.mktemp("tls"))


@pytest.fixture
def secured(certificates: Certificates) -> Iterator[Server]:
    certificates.sign("IP:127.0.0.1")
    server = certificates.server()
    server.start()
    yield server
    server.kill()


def at(server: Server, scheme: str = "rediss", **options: str) -> str:
    port = server.directory.name if scheme == "rediss" else str(server.port)
    return f"{scheme}://127.0.0.1:{port}?" + "&".join(f"{name}={value}" for name, value in options.items())


async def opened(url: str, namespace: str) -> None:
    # An agent's patience: a mistake must not be waited for.
    async with asyncio.timeout(30), Mesh.connect(url, namespace=namespace, patience=None) as mesh:
        await mesh.enqueue("anything")


@pytest.mark.full
async def test_tls_connects_with_a_valid_certificate_and_explains_why_an_invalid_certificate_is_rejected(
    secured: Server, certificates: Certificates, namespace: str
) -> None:
    authority = str(certificates.folder / "ca.crt")
    await opened(at(secured, ssl_ca_certs=authority), namespace)
    with pytest.raises(ConfigError, match=r"not signed by an authority .* ssl_cert_reqs=none turns the check off"):
        await opened(at(secured), namespace)
    await opened(at(secured, ssl_cert_reqs="none"), namespace)
    with pytest.raises(InvalidURL, match="the file /nowhere given as ssl_ca_certs= does not exist"):
        await opened(at(secured, ssl_ca_certs="/nowhere"), namespace)
    certificates.sign("DNS:redis.test")
    secured.kill()
    secured.start()
    with pytest.raises(ConfigError, match="does not match the hostname"):
        await opened(at(secured, ssl_ca_certs=authority), namespace)


@pytest.mark.full
@pytest.mark.realtime
async def test_certificates_and_passwords_can_be_rotated_under_load(
    secured: Server, certificates: Certificates, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every connection has to be made anew."""
    file, url = tmp_path / "url", at(secured, ssl_ca_certs=str(certificates.folder / "ca.crt"))

    def use(password: str) -> None:
        ask(secured, "ACL", "SETUSER", "worker", "on", f">{password}", "~*", "&*", "+@all")
        file.write_text(url.replace("://", f"://worker:{password}@") + "\n")

    use("first")
    monkeypatch.setenv("STREAMMESH_REDIS_URL_FILE", str(file))
    async with working(from_env().url, namespace) as work:
        steady = asyncio.create_task(work.go_on(2.0))
        await asyncio.sleep(0.5)
        use("second")
        # Connections that are just being made still have the first one.
        await asyncio.sleep(0.3)
        ask(secured, "ACL", "SETUSER", "worker", "<first")
        certificates.sign("IP:127.0.0.1")
        ask(secured, "CONFIG", "SET", "tls-cert-file", str(certificates.folder / FILES["cert"]))
        ask(secured, "CLIENT", "KILL", "USER", "worker")
        await steady
        assert await work.judged() == (0, 0)
        assert work.gap(0) < 1.5 + work.slow


async def test_missing_or_mismatched_client_certificate_raises_config_error(
    certificates: Certificates, namespace: str
) -> None:
    certificates.sign("IP:127.0.0.1")
    server = certificates.server(**{"tls-auth-clients": "yes"})
    server.start()
    files = {name: str(certificates.folder / file) for name, file in (("ssl_ca_certs", "ca.crt"),)}
    try:
        with pytest.raises(ConfigError, match="requires a client certificate"):
            await opened(at(server, **files), namespace)
        own = {"ssl_certfile": str(certificates.folder / "server.crt")}
        with pytest.raises(ConfigError, match="do not match"):
            await opened(at(server, **files, **own, ssl_keyfile=str(certificates.folder / "ca.key")), namespace)
        await opened(at(server, **files, **own, ssl_keyfile=str(certificates.folder / "server.key")), namespace)
    finally:
        server.kill()


@pytest.mark.full
async def test_a_missing_client_certificate_is_reported_although_a_reset_hides_the_alert(certificates, monkeypatch):
    certificates.sign("IP:127.0.0.1")
    server = certificates.server(**{"tls-auth-clients": "yes"})
    server.start()
    send = Connection.send_packed_command

    async def send_after_the_reset(self, *args, **options):
        # The loop stays blocked, so it cannot read the alert first.
        watcher = select.poll()
        watcher.register(transport_of(self).get_extra_info("socket"), select.POLLHUP)
        assert watcher.poll(30_000)
        await send(self, *args, **options)

    monkeypatch.setattr(SSLConnection, "send_packed_command", send_after_the_reset)
    try:
        with pytest.raises(ConfigError, match="requires a client certificate"):
            await Mesh.connect(at(server, ssl_ca_certs=str(certificates.folder / "ca.crt")), patience=0).open()
    finally:
        server.kill()


@pytest.mark.full
def test_blocking_connections_and_the_client_for_rq_verify_the_hostname(secured, certificates):
    certificates.sign("DNS:redis.test")
    secured.kill()
    secured.start()
    url = at(secured, ssl_ca_certs=str(certificates.folder / "ca.crt"))
    with pytest.raises(RedisConnectionError, match="not valid for"):
        connections_for(url).synchronous("test").connect()
    with blocking_client(url) as client, pytest.raises(RedisConnectionError, match="not valid for"):
        client.ping()
    for lenient in (f"{url}&ssl_check_hostname=false", at(secured, ssl_cert_reqs="none")):
        connection = connections_for(lenient).synchronous("test")
        connection.connect()
        connection.disconnect()
        with blocking_client(lenient) as client:
            assert client.ping()


@pytest.mark.full
async def test_connections_share_a_context_until_a_certificate_file_changes(
    secured, certificates, tmp_path, monkeypatch
):
    built, create = [], ssl.create_default_context
    monkeypatch.setattr(ssl, "create_default_context", lambda: built.append(1) or create())
    authority = shutil.copy(certificates.folder / "ca.crt", tmp_path / "ca.crt")
    for count in (1, 2):
        for _ in range(3):
            connections = connections_for(at(secured, ssl_ca_certs=str(authority)))
            waiting, blocking = connections.asynchronous("test"), connections.synchronous("test")
            await waiting.connect()
            await waiting.disconnect()
            blocking.connect()
            blocking.disconnect()
        assert len(built) == count
        authority.write_text(authority.read_text() + "\n")


async def test_errors_name_the_connection_limit(secured: Server, certificates: Certificates) -> None:
    plain, tls = at(secured, "redis"), at(secured, ssl_ca_certs=str(certificates.folder / "ca.crt"))
    with redis.Redis(port=secured.port) as last:
        last.config_set("maxclients", 1)
        for url in (plain, tls, plain.replace("://", "+cluster://"), tls.replace("://", "+cluster://")):
            with pytest.raises(StoreUnavailable, match=r"connection limit: raise maxclients.*processes$"):
                await Mesh.connect(url, patience=0).open()
        with pytest.raises(RedisConnectionError) as caught:
            connections_for(tls).synchronous("test").connect()
        assert "connection limit" in str(translate_error(caught.value, tls))
    secured.kill()
    with pytest.raises(StoreUnavailable, match=r"is it running\?$"):
        await Mesh.connect(tls, patience=0).open()


async def test_advice_for_a_single_server_keeps_tls(secured: Server, certificates: Certificates) -> None:
    url = at(secured, ssl_ca_certs=str(certificates.folder / "ca.crt"))
    for wrong in (url.replace("://", "+cluster://"), url.replace("://", "+sentinel://").replace("?", "/main?")):
        with pytest.raises(ConfigError, match="rediss://"):
            await Mesh.connect(wrong).open()


@pytest.mark.full
async def test_following_the_errors_connects_to_a_tls_cluster_that_announces_ip_addresses(
    certificates: Certificates, namespace: str
) -> None:
    certificates.sign("DNS:localhost")
    options = {"enabled": "yes", "port": str(free_port()), "announce-ip": "127.0.0.1"}
    server = certificates.server(**{"tls-cluster": "yes"}, **{f"cluster-{name}": to for name, to in options.items()})
    server.start()
    try:
        ask(server, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        await eventually(lambda: "cluster_state:ok" in str(ask(server, "CLUSTER", "INFO")), timeout=30)
        port = server.directory.name
        rest = f":{port}?ssl_ca_certs={certificates.folder / 'ca.crt'}"
        with pytest.raises(ServerUnfit, match=r"use rediss\+cluster://"):
            await opened(f"rediss://localhost{rest}", namespace)
        with pytest.raises(ConfigError, match="does not match the hostname in the URL"):
            await opened(f"rediss+cluster://127.0.0.1{rest}", namespace)
        with pytest.raises(ConfigError, match=r"announced as 127\.0\.0\.1,.* map=.* ssl_check_hostname=false"):
            await opened(f"rediss+cluster://localhost{rest}", namespace)
        for fix in (f"map=127.0.0.1:{port}>localhost:{port}", "ssl_check_hostname=false"):
            await opened(f"rediss+cluster://localhost{rest}&{fix}", namespace)
    finally:
        server.kill()


async def test_missing_certificate_file_is_named_even_if_the_url_has_a_password():
    with pytest.raises(InvalidURL, match="the file /nowhere given as ssl_ca_certs= does not exist") as caught:
        await Mesh.connect(f"rediss://ada:hunter2@{CLOSED}?ssl_ca_certs=/nowhere", patience=0).open()
    assert "hunter2" not in str(caught.value)
