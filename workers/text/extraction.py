"""Extraction of a title and clean text from prose, HTML and Python files. Nothing is executed or fetched.

If a document has no title, the given name is used.
"""

import ast
import inspect
import re
import threading
import warnings
from html.parser import HTMLParser
from pathlib import PurePath

from workers.text import cleaning

TITLE_LENGTH = 120  # a longer first line is a sentence rather than a title
#: Inline elements. Every other element starts a new paragraph.
INLINE = {"a", "abbr", "b", "bdi", "bdo", "big", "cite", "code", "del", "dfn", "em", "font", "i", "img", "ins", "kbd",
          "label", "mark", "q", "s", "samp", "small", "span", "strong", "sub", "sup", "tt", "u", "var"}  # fmt: skip
#: Elements whose content is not prose.
IGNORED_TAGS = {"aside", "button", "footer", "form", "iframe", "math", "nav", "noscript", "pre", "script", "select",
                "style", "svg", "table", "template", "textarea"}  # fmt: skip

# Suppress warnings about invalid escapes in parsed documents. Unlike catch_warnings, a permanent filter is thread-safe.
SOURCE = "<document>"
warnings.filterwarnings("ignore", module=re.escape(SOURCE))

# CPython 3.11 shares its AST recursion counter between threads, so concurrent parses can fail.
PARSE_LOCK = threading.Lock()


def prose(text: str, name: str, markup: str = "plain") -> tuple[str, str]:
    """Return the title and text of plain text, reStructuredText or Markdown. A short first line is the title."""
    clean = cleaning.markdown(text) if markup == "markdown" else cleaning.plain(text)
    first = clean.partition("\n\n")[0]
    return (first.rstrip(".") if could_be_title(first) else name), clean


def could_be_title(line: str) -> bool:
    return 0 < len(line) <= TITLE_LENGTH and line[-1] not in ":,;" and ". " not in line


class Page(HTMLParser):
    """Collects a web page's titles and visible prose, as a list of text fragments for each element."""

    def __init__(self) -> None:
        super().__init__(convert_charrefs=True)
        self.titles: dict[str, list[list[str]]] = {"title": [], "h1": []}
        self.paragraphs: list[list[str]] = [[]]
        self.ignored: list[str] = []
        self.heading = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in IGNORED_TAGS:
            self.ignored.append(tag)
        elif tag not in INLINE:
            self.paragraphs.append([])
        if tag in self.titles:
            self.heading = tag
            self.titles[tag].append([])

    def handle_endtag(self, tag: str) -> None:
        if tag in self.ignored:
            # Also close any unclosed children, which would otherwise hide the rest of the page.
            del self.ignored[self.ignored.index(tag) :]
        elif tag not in INLINE:
            self.paragraphs.append([])
        if tag == self.heading:
            self.heading = ""

    def handle_data(self, data: str) -> None:
        if self.heading:
            self.titles[self.heading][-1].append(data)
        if not self.ignored and self.heading != "title":
            self.paragraphs[-1].append(data)


def web_page(text: str, name: str) -> tuple[str, str]:
    """Return the title and text of an HTML page, without scripts, styles, code, tables or navigation."""
    page = Page()
    page.feed(text)
    page.close()
    titles, headings, paragraphs = map(joined, (page.titles["title"], page.titles["h1"], page.paragraphs))
    # Prefer a heading that starts the title ("Closures" in "Closures - The Book"). Other headings name the site.
    matching = [heading for heading in headings if not titles or titles[0].startswith(heading)]
    titles = [re.sub(r"\s+[|·–—-]\s+[^|·–—]*$", "", title) for title in titles]
    return next(iter(matching + titles + headings), name), "\n\n".join(paragraphs)


def joined(elements: list[list[str]]) -> list[str]:
    """Return the text of each non-empty element as one line."""
    texts = (" ".join("".join(pieces).replace("¶", " ").split()) for pieces in elements)
    return [text for text in texts if text]


def python_module(source: bytes, name: str) -> tuple[str, str]:
    """Return the title of a Python file and the docstrings of the module and its public definitions.

    Each definition's docstring is prefixed with its name, as in `heappush(): Push item onto heap.` or
    `class Counter: Dict subclass for counting hashable items.` Raises `SyntaxError` or `ValueError` if this Python
    version cannot parse the source.
    """
    with PARSE_LOCK:
        tree = ast.parse(source, filename=SOURCE)
    own_name = rf"^(?:module\s+)?(?:[\w.]+\.)?{re.escape(name.rpartition('.')[2])}(?:\.py)?\s*[-:–]+\s*"
    overview = re.sub(own_name, "", docstring(tree, ""), flags=re.IGNORECASE)
    subject = overview.partition("\n\n")[0].rstrip(".")
    if re.match(r"[a-z]+[ ,-]", subject):
        subject = subject[0].upper() + subject[1:]
    says_more = subject.casefold().removesuffix(" module") != name.casefold()
    title = f"{name}: {subject}" if could_be_title(subject) and says_more else name
    return title, "\n\n".join(text for text in (overview, *member_docstrings(tree, "")) if text)


def member_docstrings(parent: ast.AST, prefix: str) -> list[str]:
    texts = []
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.If | ast.Try | ast.ExceptHandler):
            texts += member_docstrings(node, prefix)
        elif isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            texts.append(docstring(node, f"class {prefix}{node.name}: "))
            texts += member_docstrings(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not node.name.startswith("_"):
            texts.append(docstring(node, f"{prefix}{node.name}(): "))
    return texts


def docstring(node: ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef, owner: str) -> str:
    """Return a node's docstring as clean text, adding a period to the first paragraph if it has none."""
    first, gap, rest = cleaning.plain(inspect.cleandoc(ast.get_docstring(node, clean=False) or "")).partition("\n\n")
    if first and (first[-1].isalnum() or first[-1] in ")'\""):
        first += "."
    return f"{owner}{first}{gap}{rest}" if first else ""


def module_name(path: str) -> str:
    """Convert a path to a module name, such as `asyncio/base_events.py` to `asyncio.base_events`."""
    pure = PurePath(path)
    parts = [part for part in pure.with_suffix("").parts if part != "__init__"]
    dotted = not pure.is_absolute() and all(part.isidentifier() for part in parts)
    return ".".join(parts if dotted else parts[-1:]) or pure.parent.name or pure.stem
