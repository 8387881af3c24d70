"""Parses runs in the archive's format from memory."""

from collections.abc import Iterable, Iterator

from streammesh.runs.archive.file_format import RunCopy, parse_head, record_in_line


def parse_runs(lines: Iterable[bytes], source: str) -> Iterator[RunCopy]:
    """Yield the runs in ``lines``. Raises InvalidPayload, which names ``source``, if a run is damaged or incomplete."""
    texts = (line.decode(errors="surrogateescape") for line in lines if line.strip())
    for text in texts:
        first = parse_head(text, "", source)
        records = [record_in_line(next(texts, ""), seq, first.head.id, source) for seq in range(first.records)]
        yield RunCopy(first.head, records)
