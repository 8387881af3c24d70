"""Every key of a mesh, and what it holds. Nothing else in the project spells a key.

A mesh ``mesh`` with S shards owns the hash tags ``{mesh}`` (shard 0) and ``{mesh/1…}`` to ``{mesh/S-1…}``; letters
behind the number spread them evenly over a cluster (`shard_tags`), and the field `tags` lists them. A task lives whole
in the shard ``crc32(id) % S``; a task that came by a raw ``XADD`` lives where it was added, and its id says so. A word
in a key, such as ``journal``, always comes before the id, and ids that the mesh makes have a ``~`` or ``/``, which no
id that somebody gives can have: so no two things ever share a key.

    <run>~<life>/<path>            task, vote, auction or unnamed child of a run; each start of an id is another life
    <run>:<id>, <run>/<id>         a child that got an id; the latter where that has a colon
    <auction>/work                 the task that an auction gives away
    <schedule>~<time>              task or run of one occurrence
    work~<task>                    the task that does the work of another one in shard 0, which has all limits
    r1f2e~1764322000123-0          a raw XADD without an id: four hex digits of the stream's key, (.shard), the entry

Registry, members, control, broadcast and limits live in shard 0. Scripts get a shard's prefix (``{mesh}:``) and append
the same words.

    {mesh}:meta                    HASH    layout, shards, tags, created_at, epoch (the last one given out)
    {mesh}:tasks:<capability>      STREAM  group `agents`: unfinished tasks; lanes `:high` and `:low` when used
    {mesh}:confirmed               STRING  written before a client waits for replicas or disks; TTL a minute
    {mesh}:sent:<message>          STRING  a message sent by a handler, or on a topic (topic/id); TTL a minute
    {mesh}:inbox:<agent>           STREAM  group `agents`: tasks for one agent
    {mesh}:mail:<agent>            STREAM  group `agents`: messages for one agent; read also when all its slots are busy
    {mesh}:task:<id>               HASH    the record of a task; TTL once it is finished
    {mesh}:ended:<state>:<capability>  LIST  ids of the tasks that ended last, 200 at least: succeeded, failed, dead …
    {mesh}:chunks:<id>             STREAM  parts of the result of a task, or of `run <id>`, bounded; TTL
    {mesh}:inboxes                 ZSET    agent id -> ms at which its inbox or mail in this shard was made
    {mesh}:runs:<workflow>         STREAM  group `agents`: wake-ups of its runs; `<workflow>@2` for version 2
    {mesh}:run:<id>                HASH    the head of a run; TTL once it has ended
    {mesh}:journal:<run>           LIST    what happened in the run, as readable JSON; TTL once it has ended
    {mesh}:large:<run>             HASH    place in the journal -> the whole of a record over 16 KiB; TTL as the journal
    {mesh}:update:<run>/<id>       HASH    an update of a run: open, or its answer; TTL
    {mesh}:vote:<id>               HASH    a vote, or a collection of answers; TTL once it is closed
    {mesh}:ballots:<vote>          HASH    agent -> its ballot; TTL once it is closed
    {mesh}:vote-audit:<vote>       STREAM  opening, ballots, refusals, deaths, closing; TTL once it is closed
    {mesh}:votes                   ZSET    vote -> ms until which it is listed
    {mesh}:asks                    ZSET    <run> <path> of each open question to people -> ms at which it was put
    {mesh}:workflows               SET     workflows that were ever started in this shard
    {mesh}:started:<workflow>      LIST    ids of the runs that began last, 5,000 at least
    {mesh}:tally:<workflow>        HASH    parked, paused, stuck: how many are so; succeeded …: how many ended so far
    {mesh}:halted-runs             ZSET    paused and stuck runs -> since when, ms
    {mesh}:failed-runs             LIST    ids of the runs that failed last, 1,000 at least
    {mesh}:user:<name>             any     what workflows keep themselves (Run.redis), in their run's shard
    {mesh}:due                     ZSET    task:<id>, deadline <id>, run <id> <path>, schedule <name> … -> ms
    {mesh}:schedule:<name>         HASH    a schedule: its definition, its next occurrence, what it started last
    {mesh}:schedules               SET     names of the schedules in this shard
    {mesh}:auction:<id>            HASH    an auction; TTL once it has ended
    {mesh}:bids:<auction>          HASH    bidder -> its answer, as readable JSON; TTL once it has ended
    {mesh}:auction-audit:<auction> STREAM  what happened in it, bounded; TTL once it has ended
    {mesh}:auctions                ZSET    unfinished auctions -> ms at which they were opened
    {mesh}:history:<capability>    HASH    agent name -> how works that it had won went; TTL
    {mesh}:gated                   HASH    capability -> its order (line or fair) and the names of its limits
    {mesh}:limits                  SET     names of the limits
    {mesh}:limit:<name>            HASH    a limit: what the code declares, what an operator has set
    {mesh}:slots:<limit>           SET     ids of the tasks that run under it, for each key: `slots:<limit>:<key>`
    {mesh}:rate:<limit>            STRING  ms until which its tokens are taken (for each key, too); TTL
    {mesh}:rate:~state:<limit>     STRING  its pause, and the queues that take turns at it (for each key, too); TTL
    {mesh}:reopening               HASH    queue -> the next waiting key to which a changed limit must be applied
    {mesh}:wait:<capability>       ZSET    `<key> <place> <id>` of its tasks that wait for limits; lanes as for tasks
    {mesh}:turns:<capability>      ZSET    key -> its turn in that line; `inf` while a limit of its own holds it back
    {mesh}:weights:<capability>    HASH    key -> how many turns it has for each one of the others
    {mesh}:arrivals                STRING  the last place that was given out in a line
    {mesh}:unique:<capability>:<key>   STRING  the unique task that has the key, and until when it keeps it
    {mesh}:debounce:<capability>:<key> STRING  the newest unfinished debounced task, and its first call's time; TTL
    {mesh}:dead:<capability>       STREAM  dead letters
    {mesh}:bulk:<act>              HASH    an act on many tasks or letters chosen together; TTL once it has ended
    {mesh}:chosen:<act>            LIST    those that it has not come to; TTL until it begins
    {mesh}:bulks                   ZSET    the acts of the last week -> ms at which they began
    {mesh}:letters                 ZSET    capability -> ms of its last dead letter
    {mesh}:totals:<capability>     HASH    how many of its tasks began and ended, and their times; `*`: all together
    {mesh}:hour:<capability>:<hour> HASH   minute -> the totals before it, as JSON; every five minutes; TTL 26 hours
    {mesh}:reported:<agent>        STRING  the last report of the agent that was added to the totals; TTL an hour
    {mesh}:clock                   STRING  by how many ms a mesh under test is ahead of the server; in no other mesh
    {mesh}:caps                    SET     capabilities that were ever used in this shard
    {mesh}:corr:<flow>             HASH    what a flow has sent so far, and boundaries that it came to; TTL an hour
    {mesh}:flow:<flow>             LIST    its story, as readable JSON: what was sent, and heard; TTL an hour
    {mesh}:refused                 HASH    guard -> how often it refused something
    {mesh}:replies:<client>        STREAM  results pushed to a waiting client; TTL
    {mesh}:sweep                   HASH    when this shard was last swept, and the grace after a stall
    {mesh}:events                  STREAM  audit tail, bounded
    {mesh}:agents                  ZSET    agent id -> ms of its last beat
    {mesh}:agent:<id>              HASH    an agent's card; TTL = its lease
    {mesh}:vanished                ZSET    agent id -> ms until which its work may move at once; `evicted <id>`; TTL
    {mesh}:look                    STRING  whose turn it was to ask who is connected; TTL half a second
    {mesh}:seen:<server>           SET     agents that were seen connected since that server began; TTL
    {mesh}:offers                  HASH    agent id -> the capabilities that it offers
    {mesh}:cap:<capability>        HASH    paused, retries, timeout, description
    {mesh}:cap:<capability>:agents SET     ids of the agents that offer it
    {mesh}:members                 STREAM  joins, deaths, leaves, in order, bounded
    {mesh}:broadcast               STREAM  messages for everybody, bounded, for a week at most
    {mesh}:gossip:<agent>          STREAM  frames of gossip for one agent, bounded; TTL
    {mesh}:topic:<topic>           STREAM  messages of a topic, for a week at most; a group for each of subscribers
    {mesh}:topic:<topic>:readers   ZSET    subscribers without a group -> ms until which they count; TTL
    {mesh}:topics                  HASH    topic -> messages published so far (*: broadcasts); with a group: its place
    {mesh}:control                 STREAM  pause, resume, drain, cancel: every operator's act, bounded
    {mesh}:rq                      STREAM  jobs of RQ that have ended, for the bridges that wait for them, bounded
"""

from __future__ import annotations

import re
from binascii import crc32
from dataclasses import dataclass
from functools import cache
from hashlib import sha1
from itertools import count

from streammesh.wire.hash_slots import shard_tags
from streammesh.wire.names import check_name, new_id

__all__ = ["GROUP", "LANES", "Keys"]


GROUP = "agents"
LANES = ("high", "normal", "low")
_RAW_ID = re.compile(r"r[0-9a-f]{4}(?:\.(\d+))?~\d+-\d+(?![^~/])")
_BELONGS = re.compile(r"[:~/]")


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of one mesh: ``namespace`` and its fixed number of ``shards``."""

    namespace: str
    shards: int = 1

    def __post_init__(self) -> None:
        check_name(self.namespace, "namespace")

    def prefix(self, shard: int = 0) -> str:
        """``{mesh}:`` for shard 0, such as ``{mesh/3b}:`` for shard 3: what scripts get as their first key."""
        return f"{{{shard_tags(self.namespace, self.shards)[shard] if shard else self.namespace}}}:"

    def shard_of(self, id: str) -> int:
        """The shard in which the task ``id`` lives."""
        if self.shards == 1:
            return 0
        id = id.removeprefix("run ").removeprefix("auction ").removeprefix("vote ").removeprefix("update ")
        raw = _RAW_ID.match(id)
        if raw:
            return int(raw[1] or 0) % self.shards
        # The id of everything in a run begins with the run's id and a mark: it lives in the run's shard.
        return crc32(_BELONGS.split(id, maxsplit=1)[0].encode()) % self.shards

    def new_id(self, shard: int = 0) -> str:
        """A fresh id of a task that lives in ``shard``."""
        id = new_id()
        while self.shard_of(id) != shard:
            id = new_id()
        return id

    def work_of(self, id: str, retried: str = "") -> str:
        """The id of the task that does the work of the task ``id`` in shard 0. ``retried`` is what its record says of
        its last `Tasks.retry`: that is new work."""
        known = id if len(id) <= 90 else sha1(id.encode()).hexdigest()
        return f"{_word_in_first(self.shards)}~{known}" + (f"/{retried}" if retried else "")

    def runs(self, stream: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}runs:{stream}"

    def workflows(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}workflows"

    def run(self, id: str) -> str:
        return f"{self.prefix(self.shard_of(id))}run:{id}"

    def schedule(self, name: str) -> str:
        return f"{self.prefix(self.shard_of(name))}schedule:{name}"

    def schedules(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}schedules"

    def vote(self, id: str) -> str:
        return f"{self.prefix(self.shard_of(id))}vote:{id}"

    def votes(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}votes"

    def asks(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}asks"

    def journal(self, id: str) -> str:
        return f"{self.prefix(self.shard_of(id))}journal:{id}"

    def large(self, id: str) -> str:
        return f"{self.prefix(self.shard_of(id))}large:{id}"

    def ballots(self, vote: str) -> str:
        return f"{self.prefix(self.shard_of(vote))}ballots:{vote}"

    def vote_audit(self, vote: str) -> str:
        return f"{self.prefix(self.shard_of(vote))}vote-audit:{vote}"

    def bids(self, auction: str) -> str:
        return f"{self.prefix(self.shard_of(auction))}bids:{auction}"

    def auction_audit(self, auction: str) -> str:
        return f"{self.prefix(self.shard_of(auction))}auction-audit:{auction}"

    def task(self, id: str) -> str:
        return f"{self.prefix(self.shard_of(id))}task:{id}"

    def chunks(self, id: str) -> str:
        return f"{self.prefix(self.shard_of(id))}chunks:{id}"

    def tasks(self, capability: str, priority: str = "normal", shard: int = 0) -> str:
        lane = "" if priority == "normal" else f":{priority}"
        return f"{self.prefix(shard)}tasks:{capability}{lane}"

    def wait(self, capability: str, priority: str = "normal") -> str:
        """The line of a capability with limits."""
        return self.tasks(capability, priority).replace(":tasks:", ":wait:", 1)

    def turns(self, capability: str, priority: str = "normal") -> str:
        """The keys in that line, in the order of their turns."""
        return self.tasks(capability, priority).replace(":tasks:", ":turns:", 1)

    def limit(self, name: str) -> str:
        return f"{self.prefix()}limit:{name}"

    def slots(self, limit: str) -> str:
        return f"{self.prefix()}slots:{limit}"

    def rate(self, limit: str) -> str:
        return f"{self.prefix()}rate:{limit}"

    def bucket(self, limit: str) -> str:
        """The pause and the tickets of a limit. The name starts with `rate:` so that existing ACL rules cover it."""
        return self.rate(f"~state:{limit}")

    @property
    def gated(self) -> str:
        return f"{self.prefix()}gated"

    @property
    def limits(self) -> str:
        return f"{self.prefix()}limits"

    def inbox(self, agent: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}inbox:{agent}"

    def mail(self, agent: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}mail:{agent}"

    def user(self, name: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}user:{name}"

    def inboxes(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}inboxes"

    def clock(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}clock"

    def gossip(self, agent: str) -> str:
        return f"{self.prefix()}gossip:{agent}"

    def dead(self, capability: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}dead:{capability}"

    def bulk(self, act: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}bulk:{act}"

    def bulks(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}bulks"

    def letters(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}letters"

    def totals(self, capability: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}totals:{capability}"

    def hour(self, capability: str, hour: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}hour:{capability}:{hour}"

    def auction(self, id: str) -> str:
        return f"{self.prefix(self.shard_of(id))}auction:{id}"

    def due(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}due"

    def caps(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}caps"

    def replies(self, client: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}replies:{client}"

    def events(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}events"

    def agent(self, id: str) -> str:
        return f"{self.prefix()}agent:{id}"

    def cap(self, capability: str) -> str:
        return f"{self.prefix()}cap:{capability}"

    def cap_agents(self, capability: str) -> str:
        return f"{self.prefix()}cap:{capability}:agents"

    def flow(self, id: str, shard: int = 0) -> str:
        return f"{self.prefix(shard)}flow:{id}"

    def refused(self, shard: int = 0) -> str:
        return f"{self.prefix(shard)}refused"

    @property
    def meta(self) -> str:
        return f"{self.prefix()}meta"

    @property
    def agents(self) -> str:
        return f"{self.prefix()}agents"

    @property
    def offers(self) -> str:
        return f"{self.prefix()}offers"

    @property
    def look(self) -> str:
        return f"{self.prefix()}look"

    def seen(self, server: str) -> str:
        return f"{self.prefix()}seen:{server}"

    def owner(self, agent: str) -> str:
        """The first part of the names of an agent's connections, before the colon."""
        return f"{self.namespace}/{agent}"

    @property
    def members(self) -> str:
        return f"{self.prefix()}members"

    @property
    def broadcast(self) -> str:
        return f"{self.prefix()}broadcast"

    def topic(self, name: str) -> str:
        return f"{self.prefix()}topic:{name}"

    @property
    def topics(self) -> str:
        return f"{self.prefix()}topics"

    @property
    def rq(self) -> str:
        return f"{self.prefix()}rq"

    @property
    def control(self) -> str:
        return f"{self.prefix()}control"


@cache
def _word_in_first(shards: int) -> str:
    """The word with which ids begin that live in shard 0: `work`, with a digit where that one does not."""
    words = (f"work{n or ''}" for n in count())
    return next(word for word in words if crc32(word.encode()) % shards == 0)
