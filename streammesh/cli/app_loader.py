"""Finds the Agent of `--app module:attribute`, with an answer for everything that can be wrong about it."""

from __future__ import annotations

import difflib
import importlib
import importlib.util
import os
import sys
import traceback
from typing import TYPE_CHECKING, Any

from streammesh.cli.exit_codes import Ended
from streammesh.wire.error_text import error_text

if TYPE_CHECKING:
    from streammesh.agent.agent import Agent


def find_agent(app: str, *, verbose: bool = False) -> Agent:
    """Import ``module:attribute`` from the current directory or the path, and return the Agent.

    The attribute may be left out when the module has `agent`, `app`, or one Agent only. Raises Ended (exit 2), which
    names the attributes that are there instead.
    """
    from streammesh.agent.agent import Agent

    name, colon, attribute = app.partition(":")
    if not name or (colon and not attribute):
        raise Ended(f"--app {app!r} is no app; expected module:agent, such as workers.reader:agent", 2)
    if name.endswith(".py") or os.sep in name:
        better = name.removesuffix(".py").strip("./").replace(os.sep, ".")
        raise Ended(f"--app takes a module, not a file: --app {better}{colon}{attribute}", 2)
    module = _import(name, verbose)
    # Not by isinstance, which evaluates lazy objects, such as the settings of Django.
    here = {word: value for word, value in vars(module).items() if issubclass(type(value), Agent)}
    if not attribute:
        attribute = next((word for word in ("agent", "app") if word in here), "")
        if not attribute and len(here) != 1:
            raise Ended(f"module {name} has {_listed(here, name)}; say which: --app {name}:NAME", 2)
        attribute = attribute or next(iter(here))
    found: Any = module
    for part in attribute.split("."):
        try:
            found = getattr(found, part)
        except AttributeError:
            close = difflib.get_close_matches(part, [word for word in vars(module) if not word.startswith("_")], n=1)
            hint = f", did you mean {close[0]}?" if close else ""
            raise Ended(f"module {name} has no {attribute!r}{hint}; it has {_listed(here, name)}", 2) from None
    if not isinstance(found, Agent):
        raise Ended(f"{app} is a {type(found).__name__}, not an Agent; the module has {_listed(here, name)}", 2)
    return found


def _listed(agents: dict[str, Agent], module: str) -> str:
    if not agents:
        return 'no Agent (make one: agent = Agent("name"))'
    return "the agents " + ", ".join(f"{module}:{word}" for word in sorted(agents))


def _import(name: str, verbose: bool) -> Any:
    from streammesh.handlers.handler import declaring

    here = os.getcwd()
    if here not in sys.path:
        sys.path.insert(0, here)
    # An agent that the module starts by itself would work until it is stopped, and only then this command's agent would
    # begin.
    token = declaring.set([])
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        missing = error.name or ""
        if missing and (name == missing or name.startswith(f"{missing}.")):
            raise Ended(
                f"there is no module {missing!r} in {here} or on the path; run from the folder that holds it, or set "
                "PYTHONPATH",
                2,
            ) from None
        raise Ended(f"module {name} needs {missing!r}, which is not installed in {sys.prefix}", 2) from None
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        # Also a SystemExit: a program that ends at once, without a word, looks as if its work was done.
        if verbose:
            traceback.print_exception(error)
        # The last line in the user's files: a declaration that is refused raises its error in this package.
        others = "importlib", os.path.join(os.path.dirname(os.path.dirname(__file__)), "")
        frames = [
            frame
            for frame in traceback.extract_tb(error.__traceback__)
            if not any(one in frame.filename for one in others)
        ]
        where = f" ({frames[-1].filename}:{frames[-1].lineno})" if frames else ""
        if isinstance(error, SyntaxError):
            where = f" ({error.filename}:{error.lineno})"
            raise Ended(f"module {name} cannot be imported: {type(error).__name__}: {error.msg}{where}", 2) from None
        raise Ended(f"module {name} cannot be imported: {error_text(error)}{where}", 2) from None
    finally:
        declaring.reset(token)
