"""Tests that a Django application would have. Its client is created at import, before any fixture."""

import asyncio
import os
import threading

import django
import pytest
from django.db import close_old_connections, connection, transaction
from django.test import TestCase

from streammesh import Agent, Run, Work
from streammesh.sync import Mesh
from streammesh.testing import django_transaction, sync_working

django.setup()  # for worker processes
from orders.models import Order  # noqa: E402

agent, mesh, barrier = Agent("orders"), Mesh.connect(), threading.Barrier(3)


@agent.around_thread
def close_connections(work: Work):
    close_old_connections()
    try:
        yield
    finally:
        close_old_connections()


@agent.capability("names")
def names() -> list[str]:
    return sorted(order.name for order in Order.objects.iterator())


@agent.capability("count")
async def count() -> list[int]:
    return [await Order.objects.acount(), await asyncio.to_thread(Order.objects.count)]


@agent.workflow("in-step")
async def in_step(run: Run) -> list[str]:
    return await run.step(names)


@agent.capability("create")
def create(name: str) -> None:
    Order.objects.create(name=name)


@agent.capability("isolated", isolation="process", timeout=60)
def isolated(name: str) -> list[str]:
    Order.objects.create(name=name)
    return names()


@agent.capability("crash", isolation="process", timeout=60)
def crash() -> None:
    os._exit(3)


@agent.capability("database", isolation="process", timeout=60)
def database() -> str:
    connection.ensure_connection()
    return connection.settings_dict["NAME"]


@agent.capability("transact")
def transact(name: str, fails: bool) -> None:
    with transaction.atomic(durable=True):
        Order.objects.create(name=name)
        transaction.on_commit(lambda: mesh.enqueue(create, f"{name}-committed"))
        with transaction.atomic():
            Order.objects.filter(name=name).select_for_update().get()
        if fails:
            raise OSError("declined")


@agent.capability("meet")
def meet(name: str) -> None:
    Order.objects.create(name=name)
    barrier.wait(30)
    Order.objects.create(name=f"{name}-met")


@agent.capability("ask")
def ask() -> list[str]:
    with transaction.atomic():
        Order.objects.create(name="asking")
        return mesh.call(names)


class TestOrders(TestCase):
    @classmethod
    def setUpTestData(cls):
        Order.objects.create(name="of-class")

    @pytest.fixture(autouse=True)
    def use_mesh(self, sync_run_until_idle):
        self.run_until_idle = sync_run_until_idle

    def test_every_kind_of_handler_sees_the_rows(self):
        Order.objects.create(name="of-test")
        work = [mesh.enqueue(names), mesh.start(in_step), mesh.enqueue(count), mesh.enqueue(create, "of-class")]
        assert self.run_until_idle(agent).dead == 1
        assert mesh.results(work[:3], timeout=30) == [["of-class", "of-test"]] * 2 + [[2, 2]]

    def test_concurrent_transactions_commit_and_roll_back_separately(self):
        for n in range(30):
            mesh.enqueue(transact, f"order-{n}", fails=n % 3 == 0)
        assert self.run_until_idle(agent, timeout=120).dead == 10
        kept = [f"order-{n}{end}" for n in range(30) if n % 3 for end in ("", "-committed")]
        assert names() == sorted(["of-class", *kept])


@pytest.mark.django_db
def test_handlers_that_wait_for_each_other_do_not_hang(sync_run_until_idle):
    for name in "abc":
        mesh.enqueue(meet, name)
    assert sync_run_until_idle(agent).succeeded == 3
    assert Order.objects.count() == 6


@pytest.mark.django_db
def test_a_transaction_that_waits_for_another_handler_does_not_hang(sync_run_until_idle, monkeypatch):
    monkeypatch.setattr(django_transaction, "LONGEST_TURN_S", 0.05)
    task = mesh.enqueue(ask)
    sync_run_until_idle(agent)
    assert task.result(timeout=30) == names() == ["asking"]


@pytest.mark.django_db
def test_the_test_uses_the_database_while_agents_work(sync_mesh):
    with sync_working(sync_mesh, agent):
        tasks = []
        for n in range(20):
            tasks.append(mesh.enqueue(create, f"task-{n}"))
            with transaction.atomic():
                Order.objects.create(name=f"test-{n}")
        mesh.results(tasks, timeout=30)
    assert Order.objects.count() == 40


@pytest.mark.django_db(transaction=True)
def test_earlier_rows_are_gone_and_a_test_without_a_transaction_keeps_separate_connections(sync_run_until_idle):
    seen, other = [], Agent("other")

    @other.capability("look")
    def look() -> None:
        seen.append((Order.objects.count(), connection.connection))
        connection.close()

    mesh.enqueue(look)
    sync_run_until_idle(other)
    ((rows, own),) = seen
    assert rows == 0
    assert own is not connection.connection


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.django_db(transaction=name == "committed"))
        for name in ("open", "committed")
    ],
)
def test_without_isolation_an_isolated_handler_sees_the_rows(name, sync_run_until_idle):
    Order.objects.create(name=name)
    task = mesh.enqueue(isolated, "written")
    sync_run_until_idle(agent, isolation=False)
    assert task.result() == names() == [name, "written"]


@pytest.mark.django_db
def test_a_worker_process_can_crash_and_never_uses_the_real_database(sync_run_until_idle, capfd):
    crashed, asked = mesh.enqueue(crash), mesh.enqueue(database)
    assert sync_run_until_idle(agent, timeout=120).dead == 1
    assert "3" in crashed.record().error
    assert asked.result() == connection.settings_dict["NAME"] not in ("orders.db", "postgres")
    assert "pass isolation=False" in capfd.readouterr().err
