"""Example agents that work together to summarize a folder of documents.

Each agent uses only the public API and can run alone, with `python -m workers.reader` or
`streammesh agent --app workers.reader:agent`. `all_workers` runs them all in one process.

    reader       list-documents, read-document   lists documents and extracts their titles and text
    keywords     count-terms, rank-keywords      finds keywords by TF-IDF
    summarizer   summarize                       selects key sentences by one of three methods
    critic       criticize                       scores a summary
    editor       assemble-digest                 renders digest.md
    digest       digest, digest-document         the workflows that coordinate the other agents

Running a task twice is safe. Results depend only on the payload and on the files under `STREAMMESH_DOCUMENTS`.

`panel` is a separate example, in which three Pydantic AI agents answer a question about the documents and vote.
`ask` searches the documents with a real model, and is the example to copy.
"""
