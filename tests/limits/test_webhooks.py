"""Webhooks to many hosts, with a rate limit per host, occasional errors and one host that is down."""

from __future__ import annotations

import random
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock, Thread
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
import tenacity

from streammesh import Agent, Mesh, Throttled
from streammesh.testing import working

pytestmark = pytest.mark.anyio

RATE, BURST = 100, 10


class Hosts:
    """A server for all hosts, what each of them got, and when. One request in ten fails; `dead` is down."""

    def __init__(self) -> None:
        self.got: Counter[tuple[str, str]] = Counter()
        self.asked: dict[str, list[float]] = defaultdict(list)
        self.dead_is_up = False
        self._lock = Lock()
        chance, hosts = random.Random(7), self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                _, host, event = self.path.split("/")
                with hosts._lock:
                    hosts.asked[host].append(time.monotonic())
                    down = host == "dead" and not hosts.dead_is_up
                    status = 503 if down else 500 if chance.random() < 0.1 else 200
                    hosts.got[host, event] += status == 200
                self.send_response(status)
                self.send_header("Retry-After", "0.5")
                self.end_headers()

            def log_message(self, *words: object) -> None: ...

        class Server(ThreadingHTTPServer):
            request_queue_size = 128

        self.server = Server(("127.0.0.1", 0), Handler)
        Thread(target=self.server.serve_forever, daemon=True).start()

    def post(self, host: str, event: int) -> None:
        """Post an event, as a handler does."""
        try:
            urlopen(f"http://127.0.0.1:{self.server.server_port}/{host}/{event}", data=b"{}", timeout=30).close()
        except HTTPError as error:
            error.close()
            if error.code != 503:
                raise
            raise Throttled("host", after=float(error.headers["Retry-After"])) from None


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    found = Hosts()
    yield found
    found.server.shutdown()
    found.server.server_close()


@pytest.mark.parametrize("count", [160, pytest.param(2000, marks=[pytest.mark.slow, pytest.mark.timeout(300)])])
@pytest.mark.full
async def test_unresponsive_webhook_host_is_throttled_without_slowing_other_hosts(
    url: str, namespace: str, hosts: Hosts, count: int
) -> None:
    names = ["ada", "bob", "cid", "dead"]
    each = count // len(names)

    def agent(name: str) -> Agent:
        made = Agent(name, slots=8)
        made.limit("host", concurrency=4, rate=(RATE, 1), burst=BURST, each="key")
        policy = tenacity.Retrying(wait=tenacity.wait_fixed(0.05), stop=tenacity.stop_after_attempt(20))
        made.capability("post", limits=["host"], fair=True, retry=policy)(hosts.post)
        return made

    async with Mesh.connect(url, namespace=namespace) as mesh, working(mesh, agent("one"), agent("two")):
        began = time.monotonic()
        sent = {
            host: await mesh.enqueue_many("post", [{"host": host, "event": n} for n in range(each)], key=host)
            for host in names
        }
        healthy = [task for host in names[:3] for task in sent[host]]
        await mesh.results(healthy)
        took = time.monotonic() - began
        probes = len(hosts.asked["dead"])
        # Four were under way when the first one was turned away; then one in each half second.
        assert 1 <= probes <= 4 + 4 * (1 + took / 0.5)
        assert sum(hosts.got[one] for one in hosts.got if one[0] == "dead") == 0
        hosts.dead_is_up = True
        await mesh.results(sent["dead"])
        failures = [(await task.record()).fields.get("failures") for task in sent["dead"][:5]]  # type: ignore[union-attr]
        assert all(int(one or 0) < 10 for one in failures), "being turned away is no failure"
    for host in names:
        assert [hosts.got[host, str(n)] for n in range(each)] == [1] * each
        asked = hosts.asked[host]
        # Their times are those of their arrival, which a busy machine blurs: hence over all of them.
        assert len(asked) <= BURST + RATE * (asked[-1] - asked[0] + 0.5)
