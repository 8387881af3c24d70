"""Builds README.md and docs/ into a static, searchable site with Zensical.

The build fails if a link is broken, or if a page would load anything from another host.
"""

from __future__ import annotations

import argparse
import json
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from posixpath import normpath

__all__ = ["build", "foreign", "sections"]

ROOT = Path(__file__).resolve().parent.parent
#: The sources of the site.
SOURCES = ("README.md", "CHANGELOG.md", "docs", "streammesh/lua/README.md")
SETTINGS = """
[project]
site_name = "streammesh"
docs_dir = "pages"
site_dir = "site"
use_directory_urls = false
extra_css = ["width.css"]
nav = {nav}

[project.theme]
language = "en"
font = false
features = ["content.code.copy", "navigation.footer", "navigation.indexes", "navigation.sections", "search.highlight"]

[[project.theme.palette]]
media = "(prefers-color-scheme: light)"
scheme = "default"

[[project.theme.palette]]
media = "(prefers-color-scheme: dark)"
scheme = "slate"

[project.markdown_extensions]
toc.permalink = true
"pymdownx.highlight" = {{}}
"pymdownx.superfences" = {{}}
"""
SERVE = ("python3", "-m", "http.server", "--bind", "127.0.0.1", "--directory")
#: The theme's defaults cut off the examples. With these rules, 120 columns fit in a window of 1,440 pixels, and longer
#: lines wrap. Tablets and phones scroll instead, because wrapping would garble every table and diagram there.
WIDTH_CSS = """\
.md-grid { max-width: 80rem }
.md-typeset pre > code { font-size: .78em }
@media (min-width: 60em) { .md-typeset pre > code { white-space: pre-wrap; overflow-wrap: anywhere } }
"""
#: Matches the tags that load a resource from another host.
FOREIGN = re.compile(r"""<(?:script|link|img|iframe)\b[^>]*?(?:src|href)=["']?((?:https?:)?//[^"'\s>]+)""")


def sections() -> dict[str, list[tuple[str, str]]]:
    """Return the title and path of each page by section, from the table in docs/README.md."""
    table = (ROOT / "docs" / "README.md").read_text(encoding="utf-8").partition("## All pages\n")[2]
    return {
        section: [(title, normpath(f"docs/{path}")) for title, path in re.findall(r"\[([^]]+)\]\(([^)]+)\)", links)]
        for section, links in re.findall(r"^\| ([\w -]+) \| (\[.*) \|$", table, re.MULTILINE)
    }


def navigation() -> str:
    """Return the menu as TOML."""
    menu = ['{ "Home" = "README.md" }', '{ "Contents" = "docs/README.md" }']
    for section, pages in sections().items():
        entries = ", ".join(f"{{ {json.dumps(title)} = {json.dumps(path)} }}" for title, path in pages)
        menu.append(f"{{ {json.dumps(section)} = [{entries}] }}")
    return f"[{', '.join(menu)}]"


def foreign(site: Path) -> list[str]:
    """Return the page and URL of each resource that is loaded from another host."""
    return [
        f"{page.relative_to(site)}: {address}"
        for page in sorted(site.rglob("*.html"))
        for address in FOREIGN.findall(page.read_text(encoding="utf-8"))
    ]


def build(folder: Path) -> None:
    """Build the site into ``folder``, replacing its contents. Raises SystemExit if the build fails."""
    with tempfile.TemporaryDirectory(prefix="streammesh-site-") as name:
        work = Path(name)
        for source in SOURCES:
            to = work / "pages" / source
            to.parent.mkdir(parents=True, exist_ok=True)
            (shutil.copytree if (ROOT / source).is_dir() else shutil.copy)(ROOT / source, to)
        (work / "pages" / "width.css").write_text(WIDTH_CSS, encoding="utf-8")
        (work / "zensical.toml").write_text(SETTINGS.format(nav=navigation()), encoding="utf-8")
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        done = subprocess.run(command, cwd=work, capture_output=True, text=True, check=False)
        if done.returncode:
            # Zensical prints the problem in color, followed by a traceback that adds nothing.
            sys.exit("ops/site: " + re.sub(r"\x1b\[[\d;]*m", "", done.stderr).partition("Traceback")[0])
        if elsewhere := foreign(work / "site"):
            sys.exit("ops/site: pages load from other places: " + ", ".join(elsewhere[:5]))
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(work / "site", folder)


def main() -> None:
    parser = argparse.ArgumentParser(prog="ops/site", description=__doc__)
    parser.add_argument("folder", nargs="?", type=Path, default=ROOT / "site", help="where it is put (site/)")
    folder = parser.parse_args().folder
    build(folder)
    # The search does not work in a page that is opened as a file.
    print(f"Serve the site, and open http://127.0.0.1:8000/\n\n  {shlex.join([*SERVE, str(folder)])}")


if __name__ == "__main__":
    main()
