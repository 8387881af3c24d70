"""Script atomicity when a key has the wrong type or a stream has run out of entry IDs.

A clean call reveals which keys a script uses. With one of those keys corrupted, the script must either raise without
changing anything, or complete all the work that does not need that key.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from streammesh.errors import MeshError
from tests.lua.auction_shard import Sale
from tests.lua.run_shard import Doing, Runs, child, question, task, timer
from tests.lua.shard import Claimed, New, Outcome, Shard, again, complete, dead, fail, reject, release
from tests.lua.test_schedules import AT, NEXT, RUN, TASK, fire, put
from tests.lua.test_votes import Vote
from tests.support.servers import Server

LAST = "18446744073709551615-18446744073709551615"
Call = Callable[[], Any]
#: The fate of work for that very stream: a task is a dead letter, a run waits until the stream can take it or
#: is told, the next best bidder is awarded. Of a commit the run is told that its command could not be done.
SET_ASIDE = {
    ("queued", "dead"),
    ("queued", "parked"),
    ("running", "queued"),
    ("running", "dead"),
    ("running", ""),
    ("parked", "queued"),
    ("working", "awarded"),
}
#: Words that say that nothing was done.
REFUSALS = ("unusable", "conflict", "missing", "stale", "fenced", "closed", "broken", "attached", "late", "foreign")


def waiting_step(shard: Shard, runs: Runs) -> Any:
    """A parked run, one of whose steps an agent works on, for which a client waits as well."""
    runs.parked("r", task("r~1/x.0"))
    shard.wait("c-9", "r~1/x.0")
    return shard.take()


def scene_enqueue(shard: Shard, runs: Runs) -> Call:
    return lambda: shard.enqueue(New("a"), New("b", when="+5000"), New("c", to="ann.1"))


def scene_claim(shard: Shard, runs: Runs) -> Call:
    shard.open()
    shard.raw(payload="{}")
    shard.new("a")
    return lambda: [one.id for one in shard.claim()]


def scene_claim_run(shard: Shard, runs: Runs) -> Call:
    shard.raw("runs:w", payload="{}")
    runs.start("r")
    return lambda: [one.id for one in runs.claim()]


def scene_take_over(shard: Shard, runs: Runs) -> Call:
    shard.running("a", "ann.1", extra={"waiters": "c-1"})
    shard.crash("ann.1")
    return lambda: [one.deaths for one in shard.claim("bob.2", orphans=[("tasks:x", "ann.1")])]


VERBS: dict[str, Callable[[Claimed], Outcome]] = {
    "complete": complete,
    "fail": fail,
    "again": again,
    "dead": dead,
    "reject": reject,
    "release": release,
}


def scene_settle(verb: str) -> Callable[[Shard, Runs], Call]:
    def scene(shard: Shard, runs: Runs) -> Call:
        one = waiting_step(shard, runs)
        out = VERBS[verb](one)
        return lambda: shard.settle("ann.1", out)

    return scene


def scene_cancel(shard: Shard, runs: Runs) -> Call:
    runs.parked("r", task("r~1/x.0"))
    shard.new("later", when="+5000", extra={"waiters": "c-1"})
    return lambda: shard.cancel("r~1/x.0", "later")


def scene_retry(shard: Shard, runs: Runs) -> Call:
    shard.settle("ann.1", dead(shard.running("a")))
    return lambda: shard.retry("a", "word")


def scene_renew(shard: Shard, runs: Runs) -> Call:
    shard.raw(payload="{}")
    shard.new("a")
    shard.open()
    shard.read(count=2)
    shard.age("ann.1")
    return lambda: shard.renew()[2]


def scene_due(shard: Shard, runs: Runs) -> Call:
    runs.parked("r", timer())
    shard.new("a", when="1")
    shard.new("b", when="1", priority="high")
    return lambda: shard.fire()[0]


def scene_sweep(shard: Shard, runs: Runs) -> Call:
    shard.running("a")
    shard.crash("ann.1")
    shard.sweep("bob.2")
    return lambda: len(shard.sweep("bob.2")[0])


def scene_drain(shard: Shard, runs: Runs) -> Call:
    shard.join("ann")
    shard.new("a", to="ann.1")
    shard.send("ann.1", id="m", type="hello", payload="1", reply_to="c-1")
    Vote(shard)
    shard.redis.delete(shard.key("agent:ann.1"))
    return lambda: shard.drain("ann.1")


def scene_join(shard: Shard, runs: Runs) -> Call:
    shard.join("eve", "x")
    return lambda: shard.join("ann", "x", "y")


def scene_beat(shard: Shard, runs: Runs) -> Call:
    id = shard.join("ann", "x")
    return lambda: shard.beat(id, "x")


def scene_back(shard: Shard, runs: Runs) -> Call:
    id = shard.join("ann", "x")
    shard.redis.delete(shard.key(f"agent:{id}"))
    return lambda: shard.beat(id, "x", "z")


def scene_leave(shard: Shard, runs: Runs) -> Call:
    id = shard.join("ann", "x")
    return lambda: shard.leave(id, "x")


def scene_expire(shard: Shard, runs: Runs) -> Call:
    id = shard.join("ann", "x")
    shard.join("bob", "x")
    shard.redis.delete(shard.key(f"agent:{id}"))
    return lambda: shard.bury_agents()[0]


def scene_evict(shard: Shard, runs: Runs) -> Call:
    id = shard.join("ann", "x")
    return lambda: shard.run("agent_evict", id, "tests")


def scene_send(shard: Shard, runs: Runs) -> Call:
    shard.join("ann")
    return lambda: shard.send("ann.1", id="m", type="hello", payload="1", correlation="f")


def scene_broadcast(shard: Shard, runs: Runs) -> Call:
    return lambda: shard.run("message_send", "broadcast", 100, "", "", "id", "m", "type", "hello", "payload", "1")


def scene_start(shard: Shard, runs: Runs) -> Call:
    return lambda: runs.start("r", signals=["go"], waiters="c-1")


def scene_replace(shard: Shard, runs: Runs) -> Call:
    runs.parked("r", task("r~1/x.0"), timer(9_999_999_999_999), child("r~1/k.0"))
    return lambda: runs.start("r", policy="replace")


def scene_signal(shard: Shard, runs: Runs) -> Call:
    runs.parked("r")
    return lambda: runs.signal(unique="one")


def known(runs: Runs, *ids: str) -> None:
    """The executors have read the journals of these runs, and read them no more."""
    texts = {id: runs.journal_texts(id) for id in ids}
    setattr(runs, "journal_texts", texts.__getitem__)  # noqa: B010


def scene_commit(shard: Shard, runs: Runs) -> Call:
    one = runs.running()
    known(runs, "r")
    effects = [task("r~1/x.0"), timer(9_999_999_999_999), child("r~1/k.0")]
    return lambda: [
        words[0] for words in runs.commit(Doing(one, "park", effects=effects, records=[{"what": "x", "path": "x.0"}]))
    ]


def scene_end(shard: Shard, runs: Runs) -> Call:
    runs.parked("p", child("p~1/k.0", workflow="w"))
    kid = runs.take()
    shard.wait("c-1", "run p~1/k.0")
    assert runs.do(kid, effects=[task("p~1/k.0~1/x.0"), timer(9_999_999_999_999)]) == "ok"
    known(runs, kid.id)
    return lambda: runs.do(kid, "succeeded", "1", number="2")


def scene_act(verb: str) -> Callable[[Shard, Runs], Call]:
    def scene(shard: Shard, runs: Runs) -> Call:
        runs.parked("r", task("r~1/x.0"))
        if verb == "resume":
            runs.act("pause")
        return lambda: runs.act(verb)

    return scene


def scene_skip(shard: Shard, runs: Runs) -> Call:
    runs.parked("r", task("r~1/x.0"))
    return lambda: shard.run("run_skip_step", "r", "x.0", "1", "tests", "word")


def scene_ask(shard: Shard, runs: Runs) -> Call:
    one = runs.running()
    known(runs, "r")
    return lambda: runs.do(one, "park", effects=[question(lasts=60_000)])


def scene_answer(shard: Shard, runs: Runs) -> Call:
    runs.parked("r", question(lasts=60_000))
    return lambda: runs.answer(word="word")


def scene_vote(shard: Shard, runs: Runs) -> Call:
    return lambda: Vote(shard).opened


def scene_ballot(shard: Shard, runs: Runs) -> Call:
    vote = Vote(shard, {"ann.1": 1})
    return lambda: vote.cast("ann.1", "1")


def scene_close(shard: Shard, runs: Runs) -> Call:
    vote = Vote(shard)
    vote.late()
    return lambda: vote.close()


def scene_auction(shard: Shard, runs: Runs) -> Call:
    return lambda: Sale(shard).open()


def scene_bid(shard: Shard, runs: Runs) -> Call:
    sale = Sale(shard)
    sale.open(bidders=["b1.1"])
    return lambda: sale.bid("b1.1")


def scene_confirm(shard: Shard, runs: Runs) -> Call:
    sale = Sale(shard)
    sale.open()
    sale.all_bid()
    return lambda: shard.run("auction_confirm", "a", "b1.1", "1", "confirm")[0]


def scene_work(shard: Shard, runs: Runs) -> Call:
    sale = Sale(shard)
    got = sale.working(waiters="c-1")
    return lambda: sale.finish(got, "b1.1")


def scene_schedule(shard: Shard, runs: Runs) -> Call:
    return lambda: put(shard, TASK)


def scene_occurrence(definition: dict[str, str]) -> Callable[[Shard, Runs], Call]:
    def scene(shard: Shard, runs: Runs) -> Call:
        put(shard, definition)
        return lambda: fire(shard, "s~1", expected=AT, following=NEXT)

    return scene


SCENES: dict[str, Callable[[Shard, Runs], Call]] = {
    **{
        name.removeprefix("scene_"): scene
        for name, scene in list(globals().items())
        if name.startswith("scene_") and name not in ("scene_settle", "scene_act", "scene_occurrence")
    },
    **{f"settle-{verb}": scene_settle(verb) for verb in VERBS},
    **{f"act-{verb}": scene_act(verb) for verb in ("terminate", "pause", "resume")},
    "occurrence-task": scene_occurrence(TASK),
    "occurrence-run": scene_occurrence(RUN),
}


@contextlib.contextmanager
def empty(server: Server, namespace: str) -> Iterator[Shard]:
    shard = Shard(server.scratch, namespace)
    try:
        yield shard
    finally:
        shard.close()
        server.clear()


def keys(shard: Shard) -> dict[str, str]:
    return {
        str(key).removeprefix(shard.prefix): str(shard.redis.type(key))
        for key in shard.redis.scan_iter(shard.prefix + "*", count=10_000)
    }


def spoil(shard: Shard, word: str, how: str) -> bool:
    key = shard.key(word)
    if how == "used up":
        shard.redis.xadd(key, {"spoilt": "1"}, id=LAST)
        return True
    other = shard.redis.type(key) == "string"
    shard.redis.delete(key)
    if other:
        shard.redis.rpush(key, "spoilt")
    else:
        shard.redis.set(key, "spoilt")
    return True


def states(shard: Shard) -> dict[str, str]:
    return {
        word: shard.redis.hget(shard.key(word), "state") or ""
        for word, kind in keys(shard).items()
        if kind == "hash" and word.partition(":")[0] in ("task", "run", "vote", "auction", "schedule")
    }


def refuses(reply: Any) -> bool:
    if isinstance(reply, list | tuple):
        return bool(reply) and all(refuses(word) for word in reply)
    return isinstance(reply, str) and reply.startswith(REFUSALS)


@pytest.mark.full
@pytest.mark.parametrize("name", sorted(SCENES))
def test_script_is_atomic_whichever_key_is_corrupted(each_server: Server, namespace: str, name: str) -> None:
    scene, numbers = SCENES[name], itertools.count()
    with empty(each_server, f"{namespace}-{next(numbers)}") as shard:
        call = scene(shard, Runs(shard))
        before = keys(shard)
        expected = call()
        after = keys(shard)
        ended = states(shard)
    wrong = []
    for word, kind in sorted({**before, **after}.items()):
        for how in ("another type", "used up") if kind == "stream" else ("another type",):
            with empty(each_server, f"{namespace}-{next(numbers)}") as shard:
                call = scene(shard, Runs(shard))
                spoil(shard, word, how)
                was = shard.dump()
                try:
                    reply = call()
                except MeshError as error:
                    if shard.dump() != was:
                        wrong.append(f"{word} ({how}): it raised and had written: {error}")
                    continue
                if refuses(reply) and not refuses(expected):
                    # A run without a journal is an operator's.
                    if shard.dump() != was and not (word.startswith("journal:") and "stuck" in states(shard).values()):
                        wrong.append(f"{word} ({how}): {reply}, and had written")
                    continue
                got = states(shard)
                for record, state in ended.items():
                    found = got.get(record, "")
                    if found == state or record == word or (record not in was and reply != expected):
                        continue
                    if (state, found) in SET_ASIDE or (name == "commit" and found == "" and got["run:r"] == "queued"):
                        continue
                    wrong.append(f"{word} ({how}): {record} is {found!r}, not {state!r}; {reply} for {expected}")
    assert wrong == []
