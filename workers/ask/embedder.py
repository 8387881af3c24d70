"""The embedder agent, a model worker. Its replicas share the batches of an indexing run."""

from collections.abc import AsyncIterator

from streammesh import Agent, injected
from workers.ask import index
from workers.ask.encoder import Encoder
from workers.text import cleaning
from workers.text.sentences import sentences

agent = Agent("embedder")


@agent.lifespan(at_once=1)
async def load_encoder() -> AsyncIterator[Encoder]:
    yield Encoder()


@agent.capability("embed-passages", retries=2, timeout=600)
def embed_passages(ids: list[int], encoder: Encoder = injected) -> int:
    """Store a vector for each passage, followed by one for each of its sentences. A repeated task changes nothing."""
    with index.connect() as db:
        query = "SELECT id, title, text FROM passages WHERE id = ? AND vectors IS NULL"
        rows, updates = [row for id in ids for row in db.execute(query, [id])], []
        for id, title, text in rows:
            whole = cleaning.inline(" ".join(line for line in text.split("\n") if not cleaning.RULE.match(line)))
            parts = [sentence for sentence in sentences(cleaning.markdown(text)) if len(sentence.split()) > 3]
            updates.append((b"".join(encoder.encode(part).tobytes() for part in (f"{title}. {whole}", *parts)), id))
        db.executemany("UPDATE passages SET vectors = ? WHERE id = ?", updates)
    return len(updates)
