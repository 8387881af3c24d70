"""The keyword agent, which uses TF-IDF to find the terms that distinguish a document.

Two capabilities keep the tasks small. `count-terms` reads one text, and the caller combines all counts with
`document_frequencies`. `rank-keywords` then takes one document's counts and the frequencies of those terms. A term is a
word or a pair of adjacent words, normalized by `workers.text.terms`.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from streammesh import Agent, Reject
from workers.text.sentences import BOILERPLATE, OWNER, sentences
from workers.text.terms import fold, words

MAX_TERMS = 400

# Participles, adverbs and dotted names: weak as keywords, and wrong at the end of a pair ("decorator indicating").
WEAK = re.compile(r"(?<!str)(?<!th)ing$|[^e]ed$|ly$|\w[._]\w")
WEIGHT_OF_WEAK, WEIGHT_OF_PAIR = 0.6, 0.85
MIN_RELATIVE_SCORE = 0.3  # as a fraction of the best keyword's score

agent = Agent("keywords", slots=4)


@agent.capability("count-terms", timeout=60)
def count_terms(text: str, limit: int = MAX_TERMS) -> dict[str, Any]:
    """Count a text's terms and keep the `limit` most frequent. Returns {counts: {term: n}, total, words}."""
    counts = term_counts(text)
    kept = dict(sorted(counts.items(), key=lambda item: (-item[1], item[0]))[:limit])
    return {"counts": kept, "total": counts.total(), "words": len(words(text))}


@agent.capability("rank-keywords", timeout=60)
def rank_keywords(
    counts: dict[str, int], frequencies: dict[str, int], documents: int, limit: int = 6
) -> dict[str, Any]:
    """Rank the terms of one document in a corpus of `documents` documents.

    `frequencies` gives the number of documents that contain each term, and defaults to 1. Rarer terms rank higher.
    Returns {keywords: [{term, score}]}, best first.
    """
    if documents < 1:
        raise Reject(f"a corpus has at least one document, not {documents}")
    scores = tf_idf(counts, frequencies, documents)
    return {"keywords": [{"term": term, "score": round(scores[term], 4)} for term in best_terms(scores, limit)]}


def term_counts(text: str) -> Counter[str]:
    """Count words and pairs of adjacent words. Pairs that occur only once are dropped."""
    singles: Counter[str] = Counter()
    pairs: Counter[str] = Counter()
    found = sentences(text)
    # Skip credits and licenses, unless the document contains nothing else.
    for sentence in [sentence for sentence in found if not BOILERPLATE.search(sentence)] or found:
        if owner := OWNER.match(sentence):
            # Count `class Mailbox` and `Mailbox.add()` as the term `Mailbox`.
            sentence = f"{owner[1].partition('.')[0]} . {sentence[owner.end() :]}"
        previous = ""
        for word in words(sentence):
            term = fold(word)
            if term:
                singles[term] += 1
                if previous not in ("", term) and not WEAK.search(term):
                    pairs[f"{previous} {term}"] += 1
            previous = term
    return singles + Counter({pair: count for pair, count in pairs.items() if count > 1})


def document_frequencies(counts: Iterable[Mapping[str, int]]) -> Counter[str]:
    """Return the number of documents that contain each term."""
    frequencies: Counter[str] = Counter()
    for document in counts:
        frequencies.update(document.keys())
    return frequencies


def tf_idf(counts: Mapping[str, int], frequencies: Mapping[str, int], documents: int) -> dict[str, float]:
    """Score each term as count ** 0.7 times its rarity. The exponent dampens repeated mentions."""
    scores = {}
    for term, count in counts.items():
        rarity = math.log((documents + 1) / (min(max(frequencies.get(term, 1), 1), documents) + 0.5))
        weight = WEIGHT_OF_WEAK if WEAK.search(term) else WEIGHT_OF_PAIR if " " in term else 1.0
        scores[term] = weight * max(count, 0) ** 0.7 * rarity
    return scores


def best_terms(scores: Mapping[str, float], limit: int) -> list[str]:
    """Return the best terms, breaking ties alphabetically. Skip weak terms and those that repeat a chosen word."""
    chosen: list[str] = []
    used: set[str] = set()
    for term in sorted(scores, key=lambda term: (-scores[term], term)):
        if len(chosen) == limit or (chosen and scores[term] < MIN_RELATIVE_SCORE * scores[chosen[0]]):
            break
        if used.isdisjoint(term.split()):
            chosen.append(term)
            used.update(term.split())
    return chosen


if __name__ == "__main__":
    agent.run()
