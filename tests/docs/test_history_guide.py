"""Follows the guide to history in PostgreSQL, and runs the SQL of the guide and its reference."""

import re
import runpy
from datetime import timedelta

import psycopg
import pytest
import sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from streammesh.client.storage_url import open_storage
from tests.docs.test_pages import HISTORY, ROOT, Page, follow, save
from tests.sql_storage.conftest import query
from tests.support import markdown_session as markdown

pytestmark = pytest.mark.full


def statements(page):
    return [block.text for block in page.blocks if block.kind == "sql"]


@pytest.mark.costly
@pytest.mark.timeout(240)
def test_the_queries_report_the_example_run(postgres, tmp_path_factory):
    pytest.importorskip("pydantic_ai")
    postgres_url = postgres.create_database()
    text = HISTORY.text.replace("postgresql://app@localhost/insurance", postgres_url)
    assert follow(markdown.blocks(text), tmp_path_factory.mktemp("page")) == {}
    *queries, retention = statements(HISTORY)
    [cost], [approval], [wait], ballots, [runs] = (query(postgres_url, statement) for statement in queries)
    assert cost[:2] == ("acme", "test")
    assert 0 < cost[2] < 0.01
    assert approval[:3] == ("claim-1", "The panel says: pay. Approve?", "finance")
    assert wait[0] == "settle_claim"
    assert timedelta() < wait[1] <= runs[3]
    assert ballots == [("fraud", 1, 1), ("legal", 1, 0), ("policy", 1, 0)]
    assert runs[:3] == ("settle_claim", 1, 0)

    for statement, left in ((retention, 1), (retention.replace("1 year", "0 years"), 0)):
        query(postgres_url, statement)
        assert [min(len(query(postgres_url, statement)), 1) for statement in queries] == [left] * 5


async def test_the_documented_grants_suffice(postgres_url):
    await open_storage(postgres_url, "shop").create_tables()
    agents, auditors = (f"{name}_{postgres_url[-8:]}" for name in ("agents", "auditors"))
    [grants] = statements(Page(ROOT / "docs" / "reference" / "history.md"))
    query(postgres_url, f"CREATE ROLE {agents} LOGIN; CREATE ROLE {auditors} LOGIN")
    query(postgres_url, re.sub("agents|auditors", rf"\g<0>_{postgres_url[-8:]}", grants))

    storage = open_storage(postgres_url.replace("app@", f"{agents}@"), "shop")
    await storage.put("a", b"x" * 600_000)
    assert (len(await storage.get("a")), await storage.lag()) == (600_000, 0)
    await storage.delete("a")
    *queries, retention = statements(HISTORY)
    reader = postgres_url.replace("app@", f"{auditors}@")
    assert [query(reader, statement) for statement in queries] == [[]] * 5
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        query(reader, retention)


@pytest.mark.parametrize("option", ["", "?schema=public"])
async def test_the_alembic_filter_hides_the_tables_in_any_schema(postgres_url, tmp_path, option):
    await open_storage(postgres_url + option, "shop").create_tables()
    save(Page(ROOT / "docs" / "howto" / "sql.md").blocks, tmp_path)
    include_name = runpy.run_path(tmp_path / "alembic_filter.py")["include_name"]
    engine = sqlalchemy.create_engine(postgres_url.replace("postgresql", "postgresql+psycopg"))

    def proposals(**options):
        with engine.connect() as connection:
            context = MigrationContext.configure(connection, opts={"include_schemas": True, **options})
            return compare_metadata(context, sqlalchemy.MetaData())

    assert proposals()
    assert proposals(include_name=include_name) == []
    engine.dispose()
