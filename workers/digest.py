"""The workflows `digest`, which turns a folder into one Markdown document, and `digest-document`, for a single file.

The other workers do the actual work, and any live agent can resume a run. For each document, summarizers propose
summaries and critics score them and vote. A long document is auctioned to one summarizer instead.

The `how` strings are passed to later steps, so rewording them breaks the replay of open runs.
"""

import asyncio
from typing import Any

from streammesh import Agent, Run, errors
from workers.keywords import document_frequencies
from workers.summarizer import METHODS

MAX_CONCURRENT_DOCUMENTS = 32
AUCTION_ABOVE_WORDS = 1500  # a longer document is summarized only once, by the best bidder
ANSWER_TIMEOUT_S = 30.0  # for proposals; dead agents do not delay the result
VOTE_DEADLINE_S = 30.0  # also how long a run waits if no critic is running
PROPOSAL_STALL_S = 2.0  # stop collecting when no proposal has arrived for this long
MAX_PREVIEW_CHARS = 1000  # per summary in a question to a person
ENTRIES_PER_PART = 200  # keeps payloads and results within their size limits

agent = Agent("digest", slots=4)


@agent.workflow("digest")
async def digest(run: Run, folder: str, title: str = "Digest", ask: float = 0) -> dict[str, Any]:
    """Summarize every document in a folder and assemble the digest.

    If ``ask`` is not 0, a person has that many seconds to choose the summary of the first document.

    Returns {markdown, documents: n, refused: [{path, why}], methods: {chosen method: n}}.
    """
    paths = await listed(run, folder)
    run.set_status(phase="digesting", documents=len(paths), done=0)
    gate = asyncio.Semaphore(MAX_CONCURRENT_DOCUMENTS)
    done = 0

    async def summarize_document(number: int, path: str) -> dict[str, Any]:
        nonlocal done
        async with gate:
            found: dict[str, Any] = await run.child(
                "digest-document", folder=folder, path=path, id=f"document-{number}"
            )
        done += 1
        run.set_status(phase="digesting", documents=len(paths), done=done)
        # Stream the first sentence of each summary as progress.
        run.emit({"path": path, "says": next(iter(found.get("summary", ())), "")})
        return found

    found = await asyncio.gather(*(summarize_document(number, path) for number, path in enumerate(paths)))
    documents = [document for document in found if "refused" not in document]
    if ask and documents:
        documents[0] |= await asked(run, folder, documents[0], ask)
    await rank(run, documents)
    run.set_status(phase="assembling", documents=len(paths), done=done)
    methods = [document["method"] for document in documents]
    return {
        "markdown": await assemble(run, documents, title),
        "documents": len(documents),
        "refused": [{"path": item["path"], "why": item["refused"]} for item in found if "refused" in item],
        "methods": {method: methods.count(method) for method in sorted(set(methods))},
    }


async def listed(run: Run, folder: str) -> list[str]:
    """List the folder's documents, page by page."""
    paths: list[str] = []
    more = True
    while more:
        listing = await run.call("list-documents", folder=folder, after=paths[-1] if paths else "")
        paths += listing["documents"]
        more = listing["more"]
    return paths


async def asked(run: Run, folder: str, document: dict[str, Any], seconds: float) -> dict[str, Any]:
    """Let a person choose between the current summary and another. Return {summary, method, how}, or {} on timeout."""
    method = next(method for method in METHODS if method != document["method"])
    read = await run.call("read-document", path=document["path"], folder=folder)
    other = await run.call("summarize", text=read["text"], title=read["title"], method=method, emit_to="run")
    summaries = {document["method"]: document["summary"], method: other["sentences"]}
    texts = [f"{method}: {' '.join(sentences)[:MAX_PREVIEW_CHARS]}" for method, sentences in summaries.items()]
    question = "\n".join([f"Which summary of {document['path']}?", *texts])
    run.set_status(phase="asking")
    try:
        chosen = await run.ask(question, options=list(summaries), to="editor", timeout=seconds)
    except TimeoutError:
        return {}
    return {"summary": summaries[chosen], "method": chosen, "how": "by a person"}


async def rank(run: Run, documents: list[dict[str, Any]]) -> None:
    """Add TF-IDF keywords to each document. This needs the term counts of all documents."""
    frequencies = document_frequencies(document["counts"] for document in documents)

    def payload(counts: dict[str, int]) -> dict[str, Any]:
        return {
            "counts": counts,
            "documents": len(documents),
            "frequencies": {term: frequencies[term] for term in counts},
        }

    ranked = await run.map(
        "rank-keywords", [payload(document.pop("counts")) for document in documents], limit=MAX_CONCURRENT_DOCUMENTS
    )
    for document, ranking in zip(documents, ranked, strict=True):
        document["keywords"] = ranking["keywords"]


async def assemble(run: Run, documents: list[dict[str, Any]], title: str) -> str:
    """Render the digest in parts, so that no payload or result exceeds the size limit."""
    bare = [{key: document[key] for key in ("path", "title", "words", "keywords")} for document in documents]
    starts = range(0, len(documents), ENTRIES_PER_PART)
    parts = [
        ("head", bare, ""),
        *(("entries", documents[n : n + ENTRIES_PER_PART], documents[n - 1]["path"] if n else "") for n in starts),
        ("index", bare, ""),
    ]
    texts = await asyncio.gather(
        *(
            run.call("assemble-digest", documents=batch, title=title, sections=[part], after=after)
            for part, batch, after in parts
        )
    )
    return "\n".join(text["markdown"] for text in texts)


@agent.workflow("digest-document")
async def digest_document(run: Run, folder: str, path: str) -> dict[str, Any]:
    """Read one document, count its terms and choose a summary.

    Returns {path, title, words, summary: [sentence], method, how, counts}, or {path, refused} for an unreadable file.
    """
    try:
        read = await run.call("read-document", path=path, folder=folder)
    except errors.StepFailed as refusal:
        return {"path": path, "refused": str(refusal)}
    text, title = read["text"], read["title"]
    choose = auctioned if read["words"] > AUCTION_ABOVE_WORDS else voted
    counted, chosen = await asyncio.gather(run.call("count-terms", text=text), choose(run, text, title))
    return {"path": path, "title": title, "words": read["words"], **chosen, "counts": counted["counts"]}


async def auctioned(run: Run, text: str, title: str) -> dict[str, Any]:
    """Get a summary from the best bidder. Returns {summary, method, how}."""
    result = await run.auction(
        "summarize", text=text, title=title, method="own", score={"eta": 1, "quality": 1, "history": 1}
    )
    return {"summary": result["sentences"], "method": result["method"], "how": "auctioned"}


async def voted(run: Run, text: str, title: str) -> dict[str, Any]:
    """Collect, score and vote on proposals, falling back to the top score. Returns {summary, method, how}."""
    responses = await proposed(run, text, title)
    proposals = distinct(responses)
    methods = list(proposals)
    if len(methods) == 1:
        how = "all proposals were the same" if len(responses) > 1 else "the only proposal"
        return {"summary": proposals[methods[0]], "method": methods[0], "how": how}
    critiques = await run.map("criticize", [{"summary": summary, "text": text} for summary in proposals.values()])
    scores = dict(zip(methods, critiques, strict=True))
    methods.sort(key=lambda method: (-scores[method]["overall"], method))
    best, how = methods[0], "by its score"
    try:
        decision = await run.vote(
            f"Which summary of {title or 'the text'}?",
            methods,
            topic="best-summary",
            payload={"scores": scores},
            method="plurality",
            deadline=VOTE_DEADLINE_S,
        )
    except errors.StepFailed as error:
        how += f": {error}"
    else:
        if decision.winner:
            best, how = decision.winner, f"by {decision.support} of {decision.cast} votes"
        else:
            how += f": the vote came to {decision.outcome}"
    return {"summary": proposals[best], "method": best, "how": how}


async def proposed(run: Run, text: str, title: str) -> list[dict[str, Any]]:
    """Return at least one proposal, in the format of `summarize`."""
    try:
        collected = await run.collect(
            "propose-summary", {"text": text, "title": title}, timeout=ANSWER_TIMEOUT_S, stall=PROPOSAL_STALL_S
        )
    except (errors.TooFewAnswers, errors.StepFailed):
        # No summarizer answered. Fall back to a task, which waits until an agent is available.
        return [await run.call("summarize", text=text, title=title)]
    return [answer for _, answer in collected.responses]


def distinct(proposals: list[dict[str, Any]]) -> dict[str, list[str]]:
    """Return the distinct summaries by method. Among duplicates, the most thorough method wins."""
    found: dict[str, list[str]] = {}
    for proposal in sorted(proposals, key=lambda proposal: list(METHODS).index(proposal["method"])):
        if proposal["sentences"] not in found.values():
            found[proposal["method"]] = proposal["sentences"]
    return found


if __name__ == "__main__":
    agent.run()
