"""Commits purchases while Redis loses acknowledged writes, and agents and relays are killed. Then checks the books.

    python -m tests.sql.lost_writes --seed 3 --purchases 2000 --faults 40 [--cluster]
    python -m tests.sql.lost_writes --purchases 400 --faults 12 --durability auto [--cluster]
    python -m tests.sql.lost_writes --purchases 600 --faults 20 --durability 'replicas:2&unconfirmed=wait'
    python -m tests.sql.lost_writes --purchases 600 --faults 20 --durability 'replica&unconfirmed=wait' --cluster
    python -m tests.sql.lost_writes --faults 10 --durability 'majority:2&unconfirmed=wait' --dead primary

Each committed purchase and each occurrence of a schedule must have one charge, one booking and one receipt. Nothing
else may have any, and a subscription must book its purchases in commit order. The seed chooses purchases and faults.
All agents are also down across a renewal, and a member who has cancelled in time must not be charged.

With --durability, every fault is a failover, by default on Sentinel. The work then includes races with a timeout and
sagas, which must each end one way. A step without a key must never run again once the next step has started.
With majority:2, there are also planned failovers, a frozen primary that wakes, and times with only two servers.
The level auto stands for a plain URL. A client then also enqueues tasks directly, and each accepted one must last.
The level primary gets the same faults, and should fail.
"""

import argparse
import itertools
import json
import logging
import random
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path

import psycopg

from streammesh.errors import StoreUnavailable, TaskNotFound
from streammesh.sql import Database
from streammesh.sync import Mesh
from tests.sql.kill import Supervised
from tests.support.postgres import Postgres
from tests.support.write_losses import (
    SYNCED,
    ElectingCluster,
    LossyCluster,
    LossySentinels,
    LossyServer,
    PartitionedCluster,
)

TABLES = """
CREATE TABLE purchases (purchase TEXT PRIMARY KEY);
CREATE TABLE charges (key TEXT PRIMARY KEY, purchase TEXT, reference TEXT, requests INT DEFAULT 1);
CREATE TABLE bookings (seq SERIAL, purchase TEXT, reference TEXT);
CREATE TABLE receipts (purchase TEXT);
CREATE TABLE outcomes (subject TEXT, outcome TEXT);
CREATE TABLE mails (seq SERIAL, subject TEXT, number INT)
"""
#: The sorted outcomes that each kind of work may have.
OUTCOMES = {
    "payout": [["returned"]],
    "trial": [["confirmed"], ["lapsed"]],
    "shipment": [["paid", "shipped"], ["paid", "refunded"]],
}
MAILS = 12
PERIOD_S = 8
#: A signal cannot reach a trial that has lapsed.
UNSENT = "streammesh_outbox WHERE error IS NULL OR message NOT LIKE '%trial-%'"
CUSTOMERS = [f"customer{number}" for number in range(8)]
RENEWAL = {"workflow": "renewal", "every": 2, "missed": "all", "overlap": "allow"}
#: The application of each process, by role.
ROLES = {"agent": "agent", "agent with relay": "agent", "relay": "relay"}
WITH_DIRECT_CLIENT = ("auto", "primary")


class Shop:
    """The web process of tests/sql/billing.py, which never contacts Redis."""

    def __init__(self, connection, db, seed, kinds):
        self._connection, self._outbox = connection, db.outbox
        self._chance = random.Random(f"purchases {seed}")
        self._unconfirmed = []
        self._kinds = itertools.cycle(kinds)
        self.committed = 0
        #: The IDs of the work from `start_other`.
        self.others = []

    def send(self, verb, *args, **options):
        with self._connection.transaction():
            getattr(self._outbox(self._connection), verb)(*args, **options)

    def buy(self):
        """Commit one purchase. Some are rolled back first."""
        way = self._chance.choice(["task", "order", "order", self._chance.choice(CUSTOMERS)])
        for undone in (True, False) if self._chance.random() < 0.1 else (False,):
            purchase = f"{way}-{self.committed}{'-undone' * undone}"
            with self._connection.transaction(force_rollback=undone):
                self._connection.execute("INSERT INTO purchases VALUES (%s)", (purchase,))
                if way == "task":
                    self.send("enqueue", "sell", purchase=purchase)
                elif way == "order":
                    self.send("start", "order", id=purchase, purchase=purchase)
                else:
                    self.send("signal", way, "buy", purchase)
        self.committed += 1
        self._unconfirmed += [purchase] * (way == "order")
        self.confirm(leave=3)
        if self.committed % 2:
            self.start_other(next(self._kinds))

    def start_other(self, kind):
        self.others.append(id := f"{kind}-{self.committed}")
        if kind == "payout":
            self.send("enqueue", kind, subject=id)
            return
        for number in range(4 * (kind in ("loop", "map"))):
            self._connection.execute("INSERT INTO purchases VALUES (%s)", (f"{id}.{number}",))
        inputs = {"trial": {"days": self._chance.uniform(0.01, 1)}, "mailing": {"count": MAILS}}
        self.send("start", kind, id=id, **inputs.get(kind, {}))
        self._unconfirmed += [id] * (kind == "trial")

    def confirm(self, leave=0):
        while len(self._unconfirmed) > leave:
            self.send("signal", self._unconfirmed.pop(0), "confirmed")


class DirectClient(threading.Thread):
    """Enqueues tasks without the outbox, which would send them again if Redis lost them."""

    def __init__(self, url):
        super().__init__(daemon=True)
        self._url, self._stopping, self.accepted = url, threading.Event(), []

    def run(self):
        with Mesh.connect(self._url) as mesh:
            for subject in map("direct-{}".format, itertools.count()):
                with suppress(StoreUnavailable):
                    mesh.enqueue("decide", {"subject": subject, "outcome": "direct"}, id=subject)
                    self.accepted.append(subject)
                if self._stopping.wait(0.1):
                    return

    def stop(self):
        self._stopping.set()
        if self.is_alive():
            self.join()

    def lost(self, mesh):
        """A cut-off primary's agents may have run a lost task, so only its record tells."""
        for id in self.accepted:
            try:
                mesh.task(id).record()
            except TaskNotFound:
                yield f"{id} was accepted, but is lost"


def _servers_and_faults(folder, cluster, durability):
    if durability in WITH_DIRECT_CLIENT:
        if cluster:
            return PartitionedCluster(folder), ["partition", "planned", "crash", "freeze"]
        return LossySentinels(folder), ["isolation", "planned", "crash", "freeze", "long_crash", "stale_replica"]
    if durability.startswith("majority"):
        if cluster:
            return ElectingCluster(folder), ["planned", "freeze", "crash"]
        return LossySentinels(folder), ["planned", "freeze", "long_crash", "stale_replica", "isolation"]
    if durability:
        return (
            (LossyCluster(folder, SYNCED), ["failover"])
            if cluster
            else (LossySentinels(folder), ["isolation", "crash"])
        )
    if cluster:
        return LossyCluster(folder), ["failover", "agent", "failover", "relay"]
    return LossyServer(folder), ["cut", "failover", "restore", "agent", "relay"]


def _downtime_across_a_renewal(sql, shop, url, processes, wait_for):
    """The agent without a relay returns first. The members who do not cancel count as purchases."""
    members = [f"member-{number}" for number in range(10)]
    with Mesh.connect(url) as mesh:
        for member in members:
            shop.send("start", "membership", id=member)
        # The agents start now, which can outlast a short patience.
        wait_for(lambda: len(mesh.runs("parked", workflow="membership")) == len(members), 120)
        # From here on, the clock runs. The signals reach parked runs, so that all periods start together.
        for member in members:
            mesh.run(member).signal("period", PERIOD_S)
        wait_for(lambda: all(mesh.run(member).head().open for member in members))
        renewal = time.monotonic() + PERIOD_S
        for process in processes.values():
            process.kill()
        for member in members[::2]:
            shop.send("signal", member, "cancel")
        for member in members[1::2]:
            sql.execute("INSERT INTO purchases VALUES (%s)", (member,))
        time.sleep(max(0, renewal - time.monotonic()))
        processes["agent"].revive()
        # This task is due after the renewals, so the agent has seen their timers.
        mesh.enqueue("decide", {"subject": "downtime", "outcome": "over"}, delay=0.01).result(timeout=50)


def run(folder, *, seed, purchases, faults, cluster=False, durability="", dead="", patience=60.0):
    """Return a report whose ``violations`` should be empty. ``patience`` limits each wait without progress."""
    chance = random.Random(f"faults {seed}")
    redis, kinds = _servers_and_faults(folder, cluster, durability)
    plan = chance.sample([*itertools.islice(itertools.cycle(kinds), faults)], faults)
    with ExitStack() as stack:
        url = stack.enter_context(Postgres()).url()
        stack.enter_context(redis)
        sql = stack.enter_context(psycopg.connect(url, autocommit=True))
        sql.execute(TABLES)
        (db := Database(url)).create_tables()
        with Mesh.connect(redis.url) as mesh:
            mesh.schedule("renewal", **RENEWAL)
        processes, settings = {}, {"url": url, "folder": str(folder), "lease": 10 if durability else 2}
        options = "" if durability in ("", "auto") else f"?durability={durability}"
        direct = DirectClient(getattr(redis, "minority_url", redis.url) + options)
        stack.callback(direct.stop)
        for role, app in ROLES.items():
            address = getattr(redis, "minority_url", redis.url) if role == "agent with relay" else redis.url
            words = "-m", "streammesh", "-u", address + options, "agent", "--app", f"tests.sql.billing:{app}"
            processes[role] = Supervised(words, itertools.repeat(role), settings)
            stack.callback(processes[role].kill)

        def count(table):
            return sql.execute(f"SELECT count(*) FROM {table}").fetchone()[0]

        def booked():
            return count("bookings WHERE purchase !~ '^(renewal|loop|map|member)'")

        def wait_for(condition, seconds=patience, pause=0.05):
            """Give up without an error, because the books say best what is missing."""
            progress, since = booked(), time.monotonic()
            while not condition() and time.monotonic() - since < seconds:
                for process in processes.values():
                    process.revive()
                time.sleep(pause)
                if progress != (progress := booked()):
                    since = time.monotonic()

        def buy_until(total, seconds=patience):
            """Return when some of these purchases are booked, and others are still in progress."""
            before, first = booked(), shop.committed
            while shop.committed < total:
                shop.buy()
            wait_for(lambda: booked() >= max(before + (total - first) // 3, total - 40), seconds)

        shop = Shop(sql, db, seed, ["loop", "map", "payout", *(["trial", "shipment", "mailing"] if durability else [])])
        for customer in CUSTOMERS:
            shop.send("start", "subscription", id=customer)
        _downtime_across_a_renewal(sql, shop, redis.url, processes, wait_for)
        if durability in WITH_DIRECT_CLIENT:
            direct.start()
        for number, fault in enumerate(plan):
            first, middle, last = (purchases * (2 * number + half) // (2 * faults + 1) for half in (1, 1.5, 2))
            buy_until(first)
            with ExitStack() as loss:
                if fault in ("agent", "relay"):
                    loss.callback(processes[chance.choice([role for role in ROLES if fault in role])].kill)
                else:
                    loss.enter_context(getattr(redis, fault)(chance))
                for total in (middle, last):
                    # Agents that wait for a replica book nothing.
                    buy_until(total, 1 if durability else patience)
        if dead:
            buy_until(purchases - purchases // (4 * faults + 2))
            redis.kill_for_good(dead, chance)
        buy_until(purchases)
        direct.stop()
        shop.confirm()
        for customer in CUSTOMERS:
            shop.send("signal", customer, "buy", None)

        with Mesh.connect(redis.url) as mesh:

            def is_idle():
                # In this order, work that moves on is still seen.
                work = count(UNSENT) or mesh.runs("open", limit=1) or mesh.tasks("open", limit=1)
                return not (work or count(UNSENT)) and count("receipts") >= count("charges") >= count("purchases")

            wait_for(lambda: count("charges WHERE purchase LIKE 'renewal%'"))
            mesh.schedule("renewal", **RENEWAL).remove()
            wait_for(is_idle, pause=0.5)
            left = [*mesh.runs(["open", "failed", "cancelled"]), *mesh.tasks(["open", "failed", "dead"])]
            left = [work for work in left if (work.fields["capability"], work.state) != ("payout", "dead")]
            violations = [f"{work.id} is {work.state}: {work.fields.get('error', '')}" for work in left]
            violations += direct.lost(mesh)
        violations += [f"an outbox row waits: {row}" for row in sql.execute(f"SELECT * FROM {UNSENT}")]
        return {
            "purchases": count("purchases"),
            "renewals": count("bookings WHERE purchase LIKE 'renewal%'"),
            "faults": Counter(plan),
            "charges requested again": count("charges WHERE requests > 1"),
            "outcomes": dict(sql.execute("SELECT outcome, count(*) FROM outcomes GROUP BY 1").fetchall()),
            "direct calls": len(direct.accepted),
            "mails": count("mails"),
            "mails repeated": count("mails") - count("(SELECT DISTINCT subject, number FROM mails) AS once"),
            "violations": [*_wrong_books(sql), *_wrong_outcomes(sql, shop.others), *violations],
        }


def _wrong_outcomes(sql, ids):
    outcomes = dict(
        sql.execute("SELECT subject, array_agg(outcome ORDER BY outcome) FROM outcomes GROUP BY 1").fetchall()
    )
    mails = dict(sql.execute("SELECT subject, array_agg(number ORDER BY seq) FROM mails GROUP BY 1").fetchall())
    for id in ids:
        kind, sent = id.partition("-")[0], mails.get(id, [])
        if kind in OUTCOMES and outcomes.get(id) not in OUTCOMES[kind]:
            yield f"{id} has the outcomes {outcomes.get(id)}"
        if kind == "mailing" and (sent != sorted(sent) or {*range(MAILS)} - {*sent} or sent.count(MAILS) > 1):
            yield f"{id} has sent {sent}"


def _wrong_books(sql):
    def column(query):
        return [value for (value,) in sql.execute(query)]

    tables = {name: Counter(column(f"SELECT purchase FROM {name}")) for name in ("charges", "bookings", "receipts")}
    times = [int(name.removeprefix("renewal-")) for name in tables["charges"] if name.startswith("renewal-")] or [0]
    expected = {*column("SELECT purchase FROM purchases")}
    expected |= {f"renewal-{at}" for at in range(min(times), max(times) + 1, 2)}
    for purchase in sorted(expected.union(*tables.values())):
        if {*(found := {name: rows[purchase] for name, rows in tables.items()}).values()} != {purchase in expected}:
            yield f"{purchase} has {found}"
    unpaired = "SELECT purchase, reference FROM bookings EXCEPT SELECT purchase, reference FROM charges"
    for purchase, reference in sql.execute(unpaired):
        yield f"{purchase} is booked with the reference {reference!r}, which the provider does not know"
    for customer in CUSTOMERS:
        query = (
            f"SELECT split_part(purchase, '-', 2)::int FROM bookings WHERE purchase LIKE '{customer}-%' ORDER BY seq"
        )
        if (order := column(query)) != sorted(order):
            yield f"{customer} has booked in the order {order}"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--purchases", type=int, default=2000)
    parser.add_argument("--faults", type=int, default=40)
    parser.add_argument("--cluster", action="store_true", help="use three primaries, of which one at a time goes back")
    parser.add_argument("--durability", default="", help="the level in the agents' URL, and any options that follow it")
    parser.add_argument("--dead", choices=["primary", "replica"], help="with majority:2, kill this server at the end")
    parser.add_argument("--patience", type=float, default=60, help="how many seconds to wait without progress")
    parser.add_argument("--logs", type=Path, help="an empty folder for the logs and the data of Redis")
    options = vars(parser.parse_args())
    logging.disable()
    logs = options.pop("logs") or Path(tempfile.mkdtemp(prefix="lost-writes-"))
    sys.stderr.write(f"logs: {logs}\n")
    report = run(logs, **options)
    sys.stdout.write(json.dumps(report, indent=1) + "\n")
    sys.exit(bool(report["violations"]))
