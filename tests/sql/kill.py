"""Places orders while producers, agents, PostgreSQL and Redis are killed, then checks the ledger.

    python -m tests.sql.kill --seed 3 --orders 2000 --faults 40 --pgbouncer

Each committed order must have exactly one ledger row from a task, one from that task's follow-up and one from a
workflow step. No other order may have any. Each new process uses the next database library. The seed orders the faults.

The agents' database address also moves to a replica and back, and a relay's connection goes silent. The same
processes must recover from that.
"""

import argparse
import itertools
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from streammesh.sql import Database
from streammesh.sync import Mesh
from tests.sql.libraries import POOLS, POSTGRES, TABLES, query
from tests.support.eventually import eventually_sync
from tests.support.postgres import Endpoint, PgBouncer, Postgres
from tests.support.servers import Server

AGENT = ("-m", "streammesh", "agent", "--app", "tests.sql.shop:agent")
PRODUCER = ("-m", "tests.sql.shop")
MAX_BACKLOG = 20
FAULTS = ("postgres", "redis", "agent", "producer", "replica", "silence", "agent", "producer")


class Supervised:
    """A process of tests/sql/shop.py that `revive` starts again. ``kinds`` yields the library for each start."""

    def __init__(self, words, kinds, settings, **environment):
        self._words, self._kinds, self._settings, self._environment = words, kinds, settings, environment
        self._process = None

    def revive(self):
        if self._process is None or self._process.poll() is not None:
            log = Path(self._settings["folder"], "shop.log")
            if self._process is not None and self._process.returncode != -9:
                raise RuntimeError(log.read_text()[-3000:])
            shop = json.dumps(self._settings | {"kind": next(self._kinds)})
            with log.open("a") as output:
                self._process = subprocess.Popen(
                    [sys.executable, *self._words],
                    cwd=Path(__file__).parents[2],
                    env=os.environ | self._environment | {"SHOP": shop},
                    stdout=output,
                    stderr=output,
                )

    def kill(self):
        if self._process is not None:
            self._process.kill()
            self._process.wait()


def run(folder, *, seed, orders, faults, pgbouncer, tenant=False, libraries=POSTGRES):
    """Return the counts of orders, rows and faults. Raises AssertionError if the ledger is wrong."""
    chance = random.Random(seed)
    with ExitStack() as stack:
        postgres = stack.enter_context(Postgres())
        primary = stack.enter_context(PgBouncer(postgres)) if pgbouncer else postgres
        url, endpoint = primary.url(), stack.enter_context(Endpoint(primary.port))
        redis = Server("valkey", folder, {"appendfsync": "always"})
        redis.start()
        stack.callback(redis.stop)
        # PgBouncer must not connect yet, because its connections would keep the earlier search_path.
        Database(postgres.url()).create_tables()
        query(postgres.url(), ";".join(TABLES))
        if tenant:
            query(postgres.url(), "CREATE SCHEMA acme; ALTER ROLE CURRENT_USER SET search_path TO acme, public")
            Database(url, schema="acme").create_tables()
        replica = stack.enter_context(Postgres(replica_of=postgres))
        settings = {"url": url, "pgbouncer": pgbouncer, "folder": str(folder), "crash_every": 3 * orders // faults}
        settings["schema"] = "public" if tenant else None
        kinds = [itertools.cycle(chance.sample(libraries, len(libraries))) for _ in range(2)]
        proxied = settings | {"url": endpoint.url()}
        agents = [Supervised(AGENT, kinds[0], proxied, STREAMMESH_REDIS_URL=redis.url) for _ in range(2)]
        producers = [Supervised(PRODUCER, kinds[1], settings) for _ in range(2)]
        for process in agents + producers:
            stack.callback(process.kill)

        def wait_for(condition):
            def check():
                for process in agents + producers:
                    process.revive()
                time.sleep(0.2)
                # On a busy machine, the producers would outrun the agents.
                if (
                    count("(SELECT id FROM orders EXCEPT SELECT id FROM ledger WHERE kind = 'step') AS open")
                    > MAX_BACKLOG
                ):
                    (folder / "backlog").touch()
                else:
                    (folder / "backlog").unlink(missing_ok=True)
                return condition()

            eventually_sync(check, timeout=120 + orders / 5)

        def count(table):
            return query(postgres.url(), f"SELECT count(*) FROM {table}")[0][0]

        def wait_for_orders(total):
            wait_for(lambda: count("orders") >= total)

        def wait_for_relays(message, times, fault):
            def logged():
                return (folder / "shop.log").read_text().count(f"the relay keeps trying: UnusableConnection: {message}")

            before = logged()
            fault()
            wait_for(lambda: logged() >= before + times)

        def disturb_connections(fault):
            # A new process would hide that the old one cannot recover.
            (folder / "recovering").touch()
            if fault == "replica":
                wait_for_relays("the database is read-only", len(agents), lambda: endpoint.fail_over(replica.port))
                endpoint.target = primary.port
            else:
                word = chance.choice([b"INSERT INTO streammesh_sent", b"DELETE FROM streammesh_outbox"])
                wait_for_relays("the database has not answered", 1, lambda: endpoint.silence_after(word))
            ((newest,),) = query(postgres.url(), "SELECT last_value FROM public.streammesh_outbox_seq_seq")
            wait_for(lambda: not count(f"public.streammesh_outbox WHERE seq <= {newest}"))
            (folder / "recovering").unlink()

        plan = chance.sample(list(itertools.islice(itertools.cycle(FAULTS), faults)), faults)
        for number, fault in enumerate(plan, 1):
            wait_for_orders(orders * number // (faults + 1))
            # A fault should hit agents that are working.
            rows = count("ledger")
            wait_for(lambda rows=rows: count("ledger") > rows)
            if fault == "postgres":
                postgres.crash()
                postgres.start()
            elif fault == "redis":
                redis.kill()
                wait_for_orders(count("orders") + 10)
                redis.start()
            elif fault in ("replica", "silence"):
                disturb_connections(fault)
            else:
                chance.choice(agents if fault == "agent" else producers).kill()
        wait_for_orders(orders)
        while producers:
            producers.pop().kill()
        with Mesh.connect(redis.url) as mesh:

            def finished():
                # A task that happened to be running in five crashes counts as poison. An operator would replay it.
                for letter in list(mesh.dead.letters()):
                    assert letter.reason == "poison", letter
                    mesh.dead.replay(letter)
                    plan.append("poison-replay")
                booked = count("ledger WHERE kind <> 'plain'") >= 3 * count("orders")
                waiting = count("public.streammesh_outbox")
                return booked and not (waiting or mesh.tasks(["open", "dead"]) or mesh.runs("open"))

            wait_for(finished)
            assert not mesh.tasks(["failed", "dead"])
            assert not mesh.runs("failed")
        if tenant:
            assert [count(f"acme.streammesh_{table}") for table in ("outbox", "sent", "done")] == [0, 0, 0]
        crashes = Counter(path.name.rpartition("-")[0] for path in folder.glob("crash-*"))
        return _checked_ledger(postgres.url()) | {"faults": Counter(plan) + crashes}


def _checked_ledger(url):
    committed = query(url, "SELECT id FROM orders ORDER BY id")
    for kind in ("task", "follow-up", "step"):
        assert query(url, f"SELECT id FROM ledger WHERE kind = '{kind}' ORDER BY id") == committed, kind
    return {"orders": len(committed), "rows": dict(query(url, "SELECT kind, count(*) FROM ledger GROUP BY kind"))}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--orders", type=int, default=2000, help="how many orders must commit, at least")
    parser.add_argument("--faults", type=int, default=40, help="about as many crashes at chosen lines are added")
    parser.add_argument("--pgbouncer", action="store_true", help="connect through PgBouncer in transaction mode")
    parser.add_argument("--tenant", action="store_true", help="let search_path lead to a tenant's copy of the tables")
    parser.add_argument("--libraries", nargs="+", choices=POSTGRES + POOLS, default=POSTGRES)
    options = vars(parser.parse_args())
    logs = Path(tempfile.mkdtemp(prefix="sql-kill-"))
    sys.stderr.write(f"logs: {logs}\n")
    sys.stdout.write(json.dumps(run(logs, **options)) + "\n")
