"""A new database for each test."""

import pytest

from streammesh.sql import relay, relay_checks
from tests.sql.libraries import TABLES, Library


@pytest.fixture(autouse=True)
def _fast_relay(monkeypatch):
    monkeypatch.setattr(relay, "POLL_S", 0.02)
    monkeypatch.setattr(relay, "RETRY_S", 0.05)
    monkeypatch.setattr(relay, "IDLE_CHECK_S", 30)
    monkeypatch.setattr(relay_checks, "CHECK_S", 0.05)


@pytest.fixture
def django_settings(monkeypatch, tmp_path):
    """Set up the same Django project as tests/integrations, because a process can have only one."""
    import django

    monkeypatch.setenv("SHOP_FRAMEWORK", "django.tasks" if django.VERSION >= (6, 0) else "django_tasks")
    monkeypatch.setenv("SHOP_DATABASE", str(tmp_path / "default.db"))
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "tests.integrations.django_shop.settings")
    django.setup()


@pytest.fixture
def kind():
    return "sqlalchemy"


@pytest.fixture
def database_url(request, kind, tmp_path):
    if "django" in kind:
        request.getfixturevalue("django_settings")
    return str(tmp_path / "shop.db") if "sqlite" in kind else request.getfixturevalue("postgres").create_database()


@pytest.fixture
async def sql(kind, database_url):
    """The `Library` that the parameter ``kind`` names, with all tables."""
    async with Library(kind, database_url) as library:
        await library.call(library.db.create_tables)
        for statement in TABLES:
            library.query(statement)
        yield library
