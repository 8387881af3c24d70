"""Runs README.md and docs/ on real servers: saves their files, runs their commands and compares the output.

Each page runs separately in an empty folder, so a reader can start with any page and the tests can run concurrently.
`tests.support.markdown_session` describes how blocks are read. A line that cannot run here is checked against its
source: Compose lines against Compose, long-running programs against their help, and the key layout against its module.
"""

from __future__ import annotations

import inspect
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property
from importlib.metadata import entry_points
from itertools import pairwise
from pathlib import Path

import click
import pytest

from ops import ci, site
from streammesh.cli.main import root
from streammesh.wire import keys
from tests.conventions.rules import GROUPS
from tests.ops.test_compose import compose
from tests.support import markdown_session as markdown
from tests.support.markdown_session import Block, Line, Shell, Terminal
from tests.support.programs import UNUSED_PLUGINS, prefork

ROOT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True)
class Page:
    """One Markdown file of the documents."""

    path: Path

    def __str__(self) -> str:
        return str(self.path.relative_to(ROOT))

    @cached_property
    def text(self) -> str:
        return self.path.read_text(encoding="utf-8")

    @cached_property
    def blocks(self) -> list[Block]:
        return markdown.blocks(self.text)

    @cached_property
    def lines(self) -> list[Line]:
        return typed(self.blocks)


def typed(found: list[Block]) -> list[Line]:
    return [line for block in found if block.kind in ("sh", "console") for line in block.lines()]


PAGES = [Page(path) for path in (ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")))]
#: Those that test_howtos.py runs, all in one process.
HOWTOS = [page for page in PAGES if page.path.parent.name == "howto"]
README = PAGES[0]
QUICKSTART = Page(ROOT / "docs" / "quickstart.md")
#: test_history_guide.py runs it on PostgreSQL.
HISTORY = Page(ROOT / "docs" / "operations" / "history.md")
#: test_service_guide.py follows it up to its Dockerfile, and tests/ops/test_containers.py from there.
SERVICE = Page(ROOT / "docs" / "service.md")
SERVICE_DOCKERFILE = next(block for block in SERVICE.blocks if block.name == "Dockerfile")
SERVICE_COMPOSE = next(block for block in SERVICE.blocks if block.name == "compose.yaml")
every_page = pytest.mark.parametrize("page", PAGES, ids=str)

#: How a line begins that is not run here -> what it is held to instead.
HELD: dict[str, Callable[[Line], None]] = {}


def held(beginning: str) -> Callable[[Callable[[Line], None]], Callable[[Line], None]]:
    def declare(check: Callable[[Line], None]) -> Callable[[Line], None]:
        HELD[beginning] = check
        return check

    return declare


def held_by(line: Line) -> Callable[[Line], None] | None:
    return next((check for beginning, check in HELD.items() if line.command.startswith(beginning)), None)


# -- what is run


#: RQ's command line. A worker that ends waits a second for its thread; redis-py 8.2 makes that up to a minute, now and
#: then.
RQ = """
from redis.client import PubSubWorkerThread
from rq.cli import main
PubSubWorkerThread.stop = lambda self, timeout=None: self._running.clear()
main()
"""

#: The variables that a reader's terminal lacks.
UNSET = "STREAMMESH_|REDIS|PYTEST|PYTHON|CI$"


def environment(folder: Path, code: str = "") -> dict[str, str]:
    """PATH as after `. .venv/bin/activate`, in a terminal that nobody has set anything in."""
    bin = folder / "bin"
    bin.mkdir()
    real = shutil.which("redis-cli")
    python = shlex.quote(sys.executable)
    cli = f"{shlex.quote(real)} -e --no-raw" if real else f"{python} -m tests.support.redis_cli"
    server = shlex.quote(str(prefork(code)))
    quick = f"{python} -I -S {shlex.quote(str(ROOT / 'tests/support/type_command.py'))} {server}"
    plugin = not any(point.name == "streammesh" for point in entry_points(group="pytest11"))
    for name, text in {
        "python": f'case "$1" in -*) exec {python} "$@";; esac; exec {quick} "$@"',
        "streammesh": f'exec {quick} -m streammesh "$@"',
        "rq": f'exec {python} -c {shlex.quote(RQ)} "$@"',
        # The lines of the pages are for the default port; here there is only the socket of `dev`.
        "redis-cli": f'case "$1" in -s) exec {cli} "$@";; esac; exec {cli} -s .streammesh/valkey.sock "$@"',
    }.items():
        (bin / name).write_text(f"#!/bin/sh\n{text}\n")
        (bin / name).chmod(0o755)
    bare = {name: text for name, text in os.environ.items() if not re.match(UNSET, name)}
    return bare | {
        "PATH": f"{bin}{os.pathsep}{bare['PATH']}",
        "PYTHONPATH": str(ROOT),
        "STREAMMESH_TIME": "relative",  # as on a terminal
        "NO_COLOR": "1",
        "PYTEST_ADDOPTS": UNUSED_PLUGINS,
        **({"PYTEST_PLUGINS": "streammesh.testing.plugin"} if plugin else {}),
    }


def save(found: list[Block], folder: Path) -> None:
    for block in found:
        if block.kind == "python":
            assert re.fullmatch(r"(\w+/)?\w+\.py", block.name), f"line {block.number}: it must begin with `# name.py`"
            (folder / block.name).parent.mkdir(exist_ok=True)
            (folder / block.name).write_text(block.text, encoding="utf-8")


def follow(found: list[Block], folder: Path) -> dict[int, str]:
    """Do what the blocks say; returns line -> what was wrong there."""
    work = folder / "work"
    work.mkdir()
    save(found, work)
    shell = Shell(work, environment(folder, "\n".join(block.text for block in found)))
    return type_into(shell, [line for line in typed(found) if not held_by(line)])


def type_into(shell: Terminal, lines: Iterable[Line]) -> dict[int, str]:
    """Type the lines, and close the shell; returns line -> what was wrong there."""
    wrong: dict[int, str] = {}
    numbers = {}
    try:
        for line in lines:
            numbers[line.command] = line.number
            if line.serves:
                try:
                    shell.serve(line.command)
                except AssertionError as error:
                    wrong[line.number] = str(error)
                continue
            printed, code = shell.type(line.command)
            if code != line.code:
                wrong[line.number] = f"{line.command}\nexit code {code}, not {line.code}; it printed:\n{printed}"
            elif line.expected is not None and not markdown.looks_like(printed, line.expected):
                wrong[line.number] = f"{line.command}\nprinted:\n{printed}\nthe page shows:\n{line.expected}"
    finally:
        codes = shell.close()
    for command, code in codes.items():
        if code != markdown.DRAINED:
            wrong.setdefault(numbers[command], f"{command}\ndid not drain in order: exit code {code}")
    return wrong


# -- what is held to something else


def helped(program: list[str], options: list[str]) -> None:
    """A program that would take too long: its help must know the options."""
    done = subprocess.run(
        [*program, "--help"],
        capture_output=True,
        text=True,
        cwd=ROOT,
        timeout=60,
        check=True,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
    )
    for option in options:
        assert re.search(rf"(?<![\w-]){re.escape(option)}\b", done.stdout), f"{option} is not in its help"


@held("./ops/demo")
def _demo(line: Line) -> None:
    """Run by tests/ops/test_demo.py."""
    assert os.access(ROOT / "ops" / "demo", os.X_OK)
    assert not line.expected, "nothing would check this output"


@held("./ops/test")
def _test(line: Line) -> None:
    """We are in it."""
    program, *arguments = line.words
    assert os.access(ROOT / program, os.X_OK)
    for argument in arguments:
        assert "/" not in argument or (ROOT / argument).exists()


@held("./ops/repeat")
def _repeat(line: Line) -> None:
    helped([sys.executable, "-m", "ops.repeat"], [word for word in line.words[1:] if word.startswith("--")])


@held(".ci/run")
def _ci(line: Line) -> None:
    assert set(line.words[1:]) <= {lane.name for lane in ci.LANES}


@held("./ops/bench/run")
def _bench(line: Line) -> None:
    assert os.access(ROOT / "ops" / "bench" / "run", os.X_OK)
    helped([sys.executable, "-m", "ops.bench"], [word for word in line.words[1:] if word[0] == "-" or word.isalpha()])


@held("./ops/bench/count")
def _count(line: Line) -> None:
    assert os.access(ROOT / "ops" / "bench" / "count", os.X_OK)
    names = [word for previous, word in pairwise(line.words) if previous not in ("--against", "--json")]
    helped([sys.executable, "-m", "ops.bench.counts"], names)


@held("python -m tests.chaos")
def _chaos(line: Line) -> None:
    helped([sys.executable, "-m", line.words[2]], [word for word in line.words[3:] if word[0] == "-"])


@held(". .venv/bin/activate")
def _activate(line: Line) -> None:
    """Made by ops/bootstrap, which tests/ops/test_bootstrap.py runs."""
    assert "venv=$root/.venv" in (ROOT / "ops" / "bootstrap").read_text()


@held("uvicorn")
def _uvicorn(line: Line) -> None:
    """Run by test_web_page.py."""
    assert line.words == ["uvicorn", "web:app"]
    assert '"uvicorn", "web:app"' in Path(__file__).with_name("test_web_page.py").read_text()


@held("streammesh web")
def _web(line: Line) -> None:
    """Run by tests/web/test_server.py."""
    assert known(line.words[1:]) == ""


@held("docker compose")
def _compose(line: Line) -> None:
    _, _, verb, *arguments = line.words
    services = compose("--profile", "ask", "config", "--services").stdout.split()
    options = compose(verb, "--help").stdout
    if verb == "exec":
        service, *command = arguments
        assert service in services
        assert command[0] in ("streammesh", "valkey-cli")
        if command[0] == "streammesh":
            assert known(command[1:]) == ""
        return
    for argument in arguments:
        if argument.startswith("-"):
            assert re.search(rf"(?<![\w-]){argument}\b", options), f"docker compose {verb} knows no {argument}"
        else:
            service, _, count = argument.partition("=")
            assert service in services
            assert count.isdigit() or argument == service


def test_compose_accepts_the_file_of_the_service_guide(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(SERVICE_COMPOSE.text)
    done = compose("config", "--format", "json", file=tmp_path / "compose.yaml", environment={"DB_PASSWORD": "x"})
    resolved = json.loads(done.stdout)
    assert known(resolved["services"]["agent"]["command"][1:]) == ""
    assert not any(network.get("internal") for network in resolved["networks"].values())


def known(arguments: list[str]) -> str:
    """The fault of a command line of streammesh; '' when every word that is a command or an option is one."""
    found: click.Command = root
    context = click.Context(root)
    own = {opt for parameter in root.params for opt in parameter.opts}
    for word in arguments:
        if word.startswith("-"):
            if word not in own | {opt for parameter in found.get_params(context) for opt in parameter.opts}:
                return f"{found.name} has no option {word}"
        elif isinstance(found, click.Group):
            more = found.get_command(context, word)
            if more is None:
                return f"{found.name} has no command {word}"
            found = more
    return ""


# -- page by page


@pytest.fixture
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An empty folder with a short name: the path of a socket has about a hundred bytes."""
    return tmp_path_factory.mktemp("page")


def marks_of(page: Page) -> list[pytest.MarkDecorator]:
    return [pytest.mark.model] * ("hf_hub_download" in page.text) + [pytest.mark.every_case] * (page is README)


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=marks_of(page))
        for page in PAGES
        if page not in (QUICKSTART, SERVICE, HISTORY, *HOWTOS) and any(not held_by(line) for line in page.lines)
    ],
    ids=str,
)
@pytest.mark.full
def test_page_commands_produce_the_documented_output(page: Page, folder: Path) -> None:
    """From top to bottom, once."""
    wrong = follow(page.blocks, folder)
    assert not wrong, "\n\n".join(f"{page}:{number}: {text}" for number, text in sorted(wrong.items()))


@pytest.mark.parametrize(
    "line",
    [
        pytest.param(line, id=f"{page}:{line.number}: {line.command[:60]}")
        for page in PAGES
        if page not in (SERVICE, *HOWTOS)
        for line in page.lines
        if held_by(line)
    ],
)
def test_documented_commands_that_tests_cannot_execute_pass_a_static_check(line: Line) -> None:
    check = held_by(line)
    assert check
    check(line)


# -- the text between the blocks


@every_page
def test_inline_commands_exist_in_the_cli(page: Page) -> None:
    for span in markdown.spans(page.text):
        if span.startswith("streammesh "):
            assert known(shlex.split(span.replace("…", ""))[1:]) == "", span


def test_extras_in_the_text_exist() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    named = {name for page in PAGES for name in re.findall(r"pip install '(?:streammesh|\.)\[(\w+)\]'", page.text)}
    assert named
    assert named <= set(extras)


def test_the_table_of_extras_matches_pyproject() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    section = Page(ROOT / "docs" / "installation.md").text.partition("## Extras")[2].partition("\n## ")[0]
    listed = re.findall(r"^\| `([\w-]+)` \|", section, re.MULTILINE)
    assert sorted(listed) == sorted(extras)
    # The row of `all` says "All of the above".
    [everything] = extras["all"]
    assert set(listed[: listed.index("all")]) == set(everything.partition("[")[2].rstrip("]").split(","))


@every_page
def test_files_and_folders_in_the_text_exist(page: Page) -> None:
    """Seen from the top of the checkout, or from `streammesh/`."""
    folders = {path.name for place in (ROOT, ROOT / "streammesh") for path in place.iterdir() if path.is_dir()}
    for span in markdown.spans(page.text):
        path = span.removeprefix("./")
        if (re.fullmatch(r"[\w.]+/[\w/.]*", path) and path.partition("/")[0] in folders) or span in (
            "compose.yaml",
            "LICENSE",
        ):
            assert any((place / path).exists() for place in (ROOT, ROOT / "streammesh")), span


@every_page
def test_modules_in_the_text_exist(page: Page) -> None:
    for module in re.findall(r"`(?:python -m )?streammesh\.(\w+)", page.text):
        assert (ROOT / "streammesh" / module).is_dir() or (ROOT / "streammesh" / f"{module}.py").is_file(), module


def test_documented_key_layout_matches_the_keys_module() -> None:
    """To the letter: it is that module's own table."""
    page = Page(ROOT / "docs" / "reference" / "keys.md")
    shown = next(block.text for block in page.blocks if block.kind == "text")
    assert shown.splitlines() == re.findall(r"^    (\{mesh\}.*)$", inspect.getdoc(keys) or "", re.MULTILINE)


def test_architecture_diagram_matches_the_package_groups_in_the_import_rules() -> None:
    page = Page(ROOT / "docs" / "architecture.md")
    diagram = next(block.text for block in page.blocks if block.kind == "text")
    shown = {group: set(packages.split()) for group, packages in re.findall(r"│ (\w+(?: \w+)?) +│(.+)│", diagram)}
    folders = {path.parent.name for path in ROOT.glob("streammesh/*/__init__.py")}
    enforced = {group: set(" ".join(layers).split()) & folders for group, layers in GROUPS.items()}
    assert list(shown.items()) == list(reversed(enforced.items()))


def test_docs_have_exactly_one_benchmark_figures_block() -> None:
    text = "".join(page.text for page in PAGES)
    assert len(re.findall(r"<!-- figures: .* -->\n(.*\n)*?<!-- end of figures -->", text)) == 1


def test_each_benchmark_ratio_agrees_with_its_two_figures() -> None:
    text = Page(ROOT / "docs" / "benchmarks.md").text.replace(",", "").replace("**", "")
    ratios = [
        (float(f"{float(ours) / float(theirs):.2g}"), float(shown))
        for ours, peers in re.findall(r"^\|[^|]+\| ([\d.]+)(.*)", text, re.MULTILINE)
        for theirs, shown in re.findall(r"([\d.]+)(?:/s| ms) \(([\d.]+)\)", peers)
    ]
    assert len(ratios) == len(re.findall(r"\([\d.]+\)", text)) > 0
    assert [pair for pair in ratios if pair[0] != pair[1]] == []


def test_the_readmes_figures_are_on_the_benchmarks_page() -> None:
    figure = re.compile(r"\d[\d,.]*\d")
    headline = figure.findall(README.text.partition("## Benchmarks")[2].partition("\n## ")[0])
    assert headline
    assert set(headline) <= set(figure.findall(Page(ROOT / "docs" / "benchmarks.md").text))


@every_page
def test_every_code_block_has_a_known_language(page: Page) -> None:
    # Other tests run these blocks in Docker, Chromium, nginx and PostgreSQL.
    run_elsewhere = {
        "docs/service.md": {"yaml"},
        "docs/gateway/http.md": {"html"},
        "docs/gateway/deployment.md": {"nginx"},
        "docs/operations/history.md": {"sql"},
        "docs/reference/history.md": {"sql"},
        "docs/reference/sql.md": {"sql"},
    }.get(str(page), ())
    assert {block.kind for block in page.blocks} <= {"python", "sh", "console", "text", *run_elsewhere}
    assert page.text.count("\n```") == 2 * len(page.blocks)


@pytest.mark.parametrize("image", sorted((ROOT / "docs" / "images").iterdir()), ids=lambda path: path.name)
def test_screenshot_is_under_150_kb_and_used_in_a_page(image: Path) -> None:
    assert image.stat().st_size < 150_000
    assert any(f"images/{image.name})" in page.text for page in PAGES)


# -- links


def anchors(page: Page) -> set[str]:
    """The anchors that `#…` may name in a page: its headings, written as GitHub does."""
    prose = re.sub(r"^```.*?^```$", "", page.text, flags=re.MULTILINE | re.DOTALL)
    headings = re.findall(r"^#+ (.+)$", prose, re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@every_page
def test_links_and_anchors_resolve(page: Page) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", re.sub(r"`[^`\n]*`", "", page.text)):
        if re.match(r"https?://", target):
            continue
        file, _, anchor = target.partition("#")
        there = (page.path.parent / file).resolve() if file else page.path
        assert there.is_relative_to(ROOT), target
        assert there.exists(), target
        assert not anchor or anchor in anchors(Page(there)), target


def test_the_index_lists_every_page_once() -> None:
    """The site's menu comes from that table."""
    listed = [path for pages in site.sections().values() for _, path in pages]
    assert sorted(listed) == sorted(["CHANGELOG.md", *(str(page) for page in PAGES if page.path.name != "README.md")])


def test_pages_that_the_package_names_exist() -> None:
    text = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "streammesh").rglob("*.py"))
    # A path after `=` is an example argument.
    assert set(re.findall(r"(?<!=)docs/[\w/-]+\.md", text)) <= {str(page) for page in PAGES}


# -- the test of the test: a page that is wrong is found out

GOOD = """
```python
# tiny.py
from streammesh import Agent

agent = Agent("tiny")

@agent.capability("double")
async def double(number: int) -> int:
    return number * 2
```

```sh
streammesh dev --app tiny:agent
```

```console
$ streammesh call double number:=21
42
$ streammesh call double word=no --id n-1   # exit 1
n-1 dead: …
$ redis-cli XLEN '{mesh}:tasks:double'
(integer) 0
```
"""

#: The same with a flaw in every line but the first two.
BAD = """
```sh
streammesh dev --app tiny:agent
```

```console
$ streammesh call double number:=21
42
$ streammesh call double number:=22
43
$ streammesh call double number:=23
46
and more
$ streammesh call duoble number:=21 --timeout 300ms
…
$ streammesh call double word=no --id n-1   # exit 5
$ streammesh call double number:=2 --tiemout 3s
4
$ redis-cli XLENGTH '{mesh}:tasks:double'
…
$ redis-cli XLEN '{mesh}:caps'
…
```

```sh
streammesh call triple number:=4 --timeout 300ms
streammesh agent --app tiny:agnet
nonsense
```
"""


@pytest.mark.slow
def test_page_checker_passes_a_correct_page(folder: Path) -> None:
    assert follow(markdown.blocks(GOOD), folder) == {}


@pytest.mark.slow
def test_page_checker_reports_every_error_in_a_deliberately_wrong_page(folder: Path) -> None:
    tiny = markdown.blocks(GOOD)[0]
    flawed = markdown.blocks(BAD)
    good = [line.number for line in typed(flawed)[:2]]
    found = follow([tiny, *flawed], folder)
    assert [line.number for line in typed(flawed) if line.number not in found] == good, found


def test_output_comparison_ignores_ids_and_durations_but_not_words_or_counts() -> None:
    """The parts that vary may differ; the words may not."""
    same = markdown.looks_like
    assert same("on librarian.2 after 0.3s, 1.5s ago", "on librarian.1 after 12s, 3m04s ago")
    assert same('{"a": 1}', '{\n  "a": 1\n}')
    assert same("1795360372314-0 1a203d10d7eff4dc21f9baf", "1795360364598-7 00003d10d7eff4dc21f9baf")
    assert same("one\ntwo\nthree\n", "one\n…\nthree")
    assert not same("one\ntwo\n", "one")
    assert not same("succeeded", "failed")
    assert not same("3 removed", "2 removed")
    assert not same("on reader.1", "on librarian.1")
