"""The `info`, `top`, `keys` and `doctor` commands."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from streammesh.inspection.redis_cli_call import redis_auth, redis_cli
from tests.cli.conftest import APP, Cli, Spawner
from tests.support.closed_port import CLOSED
from tests.support.eventually import eventually_sync
from tests.support.servers import Server

GOLDEN = Path(__file__).parent / "golden"


def test_info_output_matches_the_golden_file(cli: Cli) -> None:
    for n in range(12):
        cli.ok("enqueue", "email.send", f"n:={n}", "-q")
    for n in range(3):
        cli.ok("enqueue", "email.send", f"n:={n}", "--in", "1h", "-q")
    cli.ok("enqueue", "report.build", "--priority", "high", "-q")
    cli.ok("enqueue", "urgent", "--priority", "high", "-q")
    cli.ok("enqueue", "urgent", "--priority", "low", "-q")
    cli.ok("caps", "pause", "urgent", "--by", "ada")
    screen = cli.ok("info").out
    for pattern, instead in [
        (re.escape(cli.namespace), "mesh"),
        (r"127\.0\.0\.1:\d+/1", "localhost:6379/0"),
        (r"valkey [\d.]+", "valkey 9.1.2"),
        (r"up [\dhms]+", "up 3h00m"),
        (r"[\d.]+s(  +0\.0)", r"#s\1"),
        (r"in 59m\d\ds|in 1h00m", "in 1h00m"),
    ]:
        screen = re.sub(pattern, instead, screen)
    # The age of the oldest task varies, so mask its value but keep the column width.
    screen = re.sub(r" +#s", "      #s", screen)
    assert screen == (GOLDEN / "info.txt").read_text()


def test_info_on_an_empty_mesh_suggests_starting_an_agent(cli: Cli) -> None:
    text = cli.ok("info").out
    assert "0 agents ready" in text
    assert "nothing here yet: start an agent" in text


def test_info_counts_match_the_raw_redis_counts(shop: Cli) -> None:
    for n in range(5):
        shop.ok("enqueue", "hold", "seconds:=60", "--id", f"n{n}", "-q")
    eventually_sync(lambda: shop.ok("info", "--sample", "0", "--json").json["capabilities"]["hold"]["running"] == 2)
    seen = shop.ok("info", "--json", "--sample", "100ms").json
    hold = seen["capabilities"]["hold"]
    stream = f"{{{shop.namespace}}}:tasks:hold"
    unfinished, pending = shop.redis("XLEN", stream), shop.redis("XPENDING", stream, "agents")["pending"]
    assert (hold["waiting"], hold["running"]) == (unfinished - pending, pending) == (3, 2)
    assert (hold["agents"], hold["dead"], hold["delayed"]) == (1, 0, 0)
    assert hold["oldest_seconds"] > 0
    assert (seen["agents"], seen["mesh"]) == ({"ready": 1}, shop.namespace)
    assert hold["in_per_second"] == hold["out_per_second"] == 0
    for n in range(5):
        shop("task", "cancel", f"n{n}")


def test_top_measures_throughput_rates(shop: Cli, spawn: Spawner) -> None:
    lines = '{"name": "x"}\n' * 200
    busy = spawn("-u", shop.url, "-N", shop.namespace, "top", "--json", "--interval", "200ms", "--count", "40")

    def rated() -> bool:
        shop.ok("enqueue", "greet", "--lines", stdin=lines)
        return bool(re.search(r'"greet": [^}]*"in_per_second": [1-9][^}]*"out_per_second": [1-9]', busy.out))

    eventually_sync(rated, timeout=30)


def test_top_without_a_terminal_prints_one_table_per_sample(shop: Cli) -> None:
    text = shop.ok("top", "--interval", "100ms", "--count", "2").out
    assert text.count("CAPABILITY  WAITING") == 2
    assert re.search(r"shop\.1 +ready +\d/2  [█·]{16}  greet", text)
    assert len(shop.ok("top", "--interval", "100ms", "--count", "2", "--json").objects) == 2


@pytest.mark.skipif(shutil.which("redis-cli") is None, reason="needs redis-cli (apt-get install redis-tools)")
@pytest.mark.full
def test_every_redis_cli_example_printed_by_the_keys_command_succeeds(shop: Cli) -> None:
    shop.ok("call", "greet", "name=x")
    listed = shop.ok("keys", "--json").objects
    kinds = {item["key"]: item["type"] for item in listed if "key" in item}
    assert kinds[f"{{{shop.namespace}}}:tasks:<capability>"] == "STREAM"
    lines = [line for item in listed for line in item["lines"]]
    assert len(lines) >= 20
    text = shop.ok("keys").out
    assert all(line in text for line in lines if "replies" not in line)
    for line in lines:
        ran = subprocess.run(["bash", "-c", line], capture_output=True, text=True, timeout=30)
        assert ran.returncode == 0, line
        assert not ran.stdout.startswith(("ERR", "WRONGTYPE", "(error)")), (line, ran.stdout)
    assert shop.ok("keys", "dead", "-q").lines == [f"{{{shop.namespace}}}:dead:<capability>"]


def test_keys_command_reads_each_key_with_commands_for_its_type(shop: Cli) -> None:
    # Redis reports no wrong type for a key that does not exist, so running the commands does not show this.
    letters = {"HASH": "H", "LIST": "L", "SET": "S", "STREAM": "X", "ZSET": "Z"}
    for item in filter(lambda item: "key" in item, shop.ok("keys", "--json").objects):
        for line in item["lines"]:
            command = next(word for word in line.split() if word.isupper())
            assert command in ("TTL", "TYPE") or command[0] == letters[item["type"]], line


@pytest.mark.parametrize(
    ("url", "line"),
    [
        ("redis://localhost:6379", "redis-cli"),
        ("redis://127.0.0.1:7000/3", "redis-cli -h 127.0.0.1 -p 7000 -n 3"),
        ("redis://ada:secret@cache.example:6380/0?db=2", "redis-cli -h cache.example -p 6380 --user ada -n 2"),
        ("rediss://:secret@cache.example", "redis-cli -h cache.example --tls"),
        ("unix:///run/a b.sock?db=1", "redis-cli -s '/run/a b.sock' -n 1"),
        ("memory://x", ""),
    ],
)
def test_redis_cli_command_matches_the_url_and_omits_the_password(
    url: str, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "which", lambda name: name if name == "redis-cli" else None)
    assert redis_cli(url) == line


def test_redis_cli_auth_hint_never_prints_the_password(tmp_path: Path) -> None:
    """That of a server with a port of `streammesh dev`; any other one somebody has to know."""
    (tmp_path / "password").write_text("secret")
    assert redis_auth(f"unix://:secret@{tmp_path}/valkey.sock") == f"export REDISCLI_AUTH=$(cat {tmp_path}/password)"
    assert redis_auth("redis://:secret@cache.example") == "export REDISCLI_AUTH=…"
    assert redis_auth(f"unix://{tmp_path}/valkey.sock") == ""


def test_in_memory_mesh_works_and_reports_that_redis_cli_cannot_reach_it() -> None:
    cli = Cli("memory://cli-test", "mesh")
    outcome = cli("keys")
    assert outcome.code == 0
    assert "redis-cli cannot reach" in outcome.err
    assert "fakeredis" in cli.ok("info", "--sample", "0").out
    assert cli("doctor").code == 0
    assert cli.ok("enqueue", "greet", "--id", "a", "-q").out == "a\n"


def verdicts(cli: Cli, url: str | None = None) -> tuple[int, dict[str, tuple[str, str, str]]]:
    outcome = cli("doctor", "--json", url=url)
    found = {item["subject"]: (item["verdict"], item["text"], item["cure"]) for item in outcome.json["findings"]}
    assert outcome.json["healthy"] == (outcome.code == 0)
    return outcome.code, found


def test_doctor_exits_0_for_a_healthy_mesh(shop: Cli) -> None:
    code, found = verdicts(shop)
    assert code == 0
    assert found["durability"][:2] == (
        "ok",
        "append-only file, fsync every second: a power cut may lose the last second",
    )
    assert found["eviction"][0] == found["agents"][0] == found["sweep"][0] == found["streams"][0] == "ok"
    assert set(found) >= {"python", "redis-py", "hiredis", "server", "clock", "latency", "clients", "memory"}
    outcome = shop("doctor")
    assert "✔ eviction" in outcome.out
    assert outcome.err == "healthy\n"
    assert "✔" not in shop("doctor", "-q").out


def test_doctor_reports_eviction_and_durability_faults(cli: Cli, redis_server_that_evicts: str) -> None:
    code, found = verdicts(cli, redis_server_that_evicts)
    assert code == 1
    assert found["eviction"][0] == "fault"
    assert found["eviction"][2] == "CONFIG SET maxmemory-policy noeviction"
    assert found["durability"][0] == "fault"
    assert "CONFIG SET appendonly yes" in found["durability"][2]
    text = cli("doctor", url=redis_server_that_evicts)
    assert text.code == 1
    assert "✘ eviction" in text.out
    assert "→ CONFIG SET maxmemory-policy noeviction" in text.out
    assert "2 faults" in text.err


@pytest.mark.full
def test_doctor_exits_3_if_redis_is_unavailable(cli: Cli) -> None:
    code, found = verdicts(cli, f"redis://{CLOSED}")
    assert (code, found["server"][0]) == (3, "fault")


def test_doctor_reports_a_replica_as_a_fault(cli: Cli, url: str, tmp_path: Path) -> None:
    replica = Server("valkey", tmp_path, {"replicaof": f"127.0.0.1 {url.rpartition(':')[2].partition('/')[0]}"})
    replica.start()
    try:
        eventually_sync(lambda: "role" in verdicts(cli, replica.url)[1])
        code, found = verdicts(cli, replica.url)
        assert (code, found["role"][0], found["role"][2]) == (1, "fault", "use the primary's URL")
    finally:
        replica.stop()


@pytest.mark.costly
@pytest.mark.full
def test_doctor_reports_tasks_whose_capability_no_live_agent_offers(cli: Cli, spawn: Spawner) -> None:
    cli.ok("enqueue", "greet", "-q")
    cli.redis("XADD", f"{{{cli.namespace}}}:tasks:typo", "*", "payload", "{}")
    code, found = verdicts(cli)
    assert code == 1
    assert found["nobody"][:2] == ("fault", "1 waiting for greet, which no live agent offers")
    assert found["agents"][0] == "note"
    assert f"{{{cli.namespace}}}:tasks:typo belongs to a capability that no agent" in found["stream"][1]
    agent = spawn("agent", "--app", APP)
    agent.says(" ready ")
    cli.ok("enqueue", "hold", "seconds:=60", "--id", "t")
    eventually_sync(lambda: cli.state("t") == "running")
    agent.popen.kill()
    eventually_sync(lambda: "orphans" in verdicts(cli)[1])
    verdict, text, cure = verdicts(cli)[1]["orphans"]
    assert (verdict, "held by shop.1, which is not running" in text) == ("fault", True)
    assert cure == "start an agent that offers hold"


def test_doctor_reports_a_stream_without_its_consumer_group(cli: Cli) -> None:
    cli.ok("enqueue", "greet", "-q")
    stream = f"{{{cli.namespace}}}:tasks:greet"
    cli.redis("XGROUP", "DESTROY", stream, "agents")
    code, found = verdicts(cli)
    assert (code, found["group"][0]) == (1, "fault")
    assert f"XGROUP CREATE '{stream}' agents 0" in found["group"][2]
