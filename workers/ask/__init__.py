"""A panel of agents that answers questions from a folder of documents. See docs/agents/document-search.md.

workflow      ask                           updates the index, collects proposals and holds the vote
embedder      embedder                      a model worker that embeds batches of passages
specialists   lexical, semantic, sentence   two propose passages, and all three rank the proposals
writer        writer                        streams an answer from an OpenAI-compatible server

The agents share a SQLite file, `index`, so that the documents and their vectors stay out of Redis.
"""
