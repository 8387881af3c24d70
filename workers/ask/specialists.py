"""Three roles that search the index by different methods. Each proposes passages, and ranks those of all three."""

import re
import sqlite3
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import numpy as np

from streammesh import Agent, Ballot, Message, injected
from workers.ask import index
from workers.ask.encoder import DIMENSIONS, Encoder
from workers.text.terms import FUNCTION_WORDS

PROPOSALS = 8


class Method(ABC):
    @abstractmethod
    def rank(self, db: sqlite3.Connection, question: str) -> dict[int, float]:
        """Return passage IDs, best first, with their relevance. From 1.0 on, a passage seems relevant."""


class Keywords(Method):
    """BM25. It finds exact names, and misses paraphrases."""

    def rank(self, db: sqlite3.Connection, question: str) -> dict[int, float]:
        # The quotes keep a word such as NEAR from being read as query syntax.
        words = [f'"{word}"' for word in sorted({*re.findall(r"\w\w+", question.lower())} - {*FUNCTION_WORDS.split()})]
        query = "SELECT rowid FROM words WHERE words MATCH ? ORDER BY rank, rowid"
        matches = Counter(id for word in words for (id,) in db.execute(query, [word]))
        enough = max(min(2, len(words)), 0.4 * len(words))
        return {id: matches[id] / enough for (id,) in db.execute(query, [" OR ".join(words) or '""'])}


class WholePassage(Method):
    """The similarity of the question to a passage together with its heading."""

    threshold = 0.3

    def __init__(self) -> None:
        self.encoder = Encoder()

    def score(self, similarities: np.ndarray) -> float:
        return float(similarities[0])

    def rank(self, db: sqlite3.Connection, question: str) -> dict[int, float]:
        wanted = self.encoder.encode(question)
        scores = {
            id: self.score(np.frombuffer(vectors, np.float32).reshape(-1, DIMENSIONS) @ wanted)
            for id, vectors in db.execute("SELECT id, vectors FROM passages WHERE vectors IS NOT NULL")
        }
        return {id: scores[id] / self.threshold for id in sorted(scores, key=lambda id: -scores[id])}


class BestSentence(WholePassage):
    """The similarity to a passage's closest sentence. It finds a remark in a passage on another subject."""

    threshold = 0.4

    def score(self, similarities: np.ndarray) -> float:
        return float(max(similarities[1:], default=similarities[0]))


def specialist(role: str, load: type[Method]) -> Agent:
    agent = Agent(role)

    @agent.lifespan(at_once=1)
    async def load_method() -> AsyncIterator[Method]:
        yield load()

    @agent.on("find-passages", retries=2, timeout=300)
    def propose(message: Message, method: Method = injected) -> list[dict[str, Any]]:
        with index.connect() as db:
            db.execute("BEGIN")  # one snapshot for both reads
            ranking = method.rank(db, message.payload["question"])
            best = [id for id in ranking if ranking[id] >= message.payload["relevance"]][:PROPOSALS]
            rows = [
                db.execute("SELECT id, path, line, text FROM passages WHERE id = ?", [id]).fetchone() for id in best
            ]
        return [{"id": str(id), "path": path, "line": line, "text": text} for id, path, line, text in rows]

    @agent.votes("passages", retries=2, timeout=300)
    def vote(ballot: Ballot, method: Method = injected) -> list[str] | None:
        with index.connect() as db:
            return [id for id in map(str, method.rank(db, ballot.question)) if id in ballot.options] or None

    return agent


lexical = specialist("lexical", Keywords)
semantic = specialist("semantic", WholePassage)
sentence = specialist("sentence", BestSentence)
