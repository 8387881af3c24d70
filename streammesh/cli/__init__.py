"""The `streammesh` command line.

Commands write data to stdout, and notices, progress and errors to stderr. They import everything except click lazily,
so that `--version`, `--help` and shell completion start quickly.
"""

from streammesh.cli.main import main, run

__all__ = ["main", "run"]
