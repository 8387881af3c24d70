"""Load the Agent that `--app module:attribute` names."""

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

    The attribute is optional if the module has `agent`, `app` or exactly one Agent. On failure, raises Ended with exit
    code 2 and a message that lists the module's agents.
    """
    from streammesh.agent.agent import Agent

    name, colon, attribute = app.partition(":")
    if not name or (colon and not attribute):
        raise Ended(f"invalid --app {app!r}; expected module:agent, such as workers.reader:agent", 2)
    if name.endswith(".py") or os.sep in name:
        module_name = name.removesuffix(".py").strip("./").replace(os.sep, ".")
        raise Ended(f"--app takes a module, not a file; use --app {module_name}{colon}{attribute}", 2)
    module = _import(name, verbose)
    # isinstance would evaluate lazy objects, such as Django's settings.
    agents = {candidate: value for candidate, value in vars(module).items() if issubclass(type(value), Agent)}
    if not attribute:
        attribute = next((candidate for candidate in ("agent", "app") if candidate in agents), "")
        if not attribute and len(agents) != 1:
            hint = f"; select one with --app {name}:NAME" if agents else ""
            raise Ended(f"module {name} has {_describe_agents(agents, name)}{hint}", 2)
        attribute = attribute or next(iter(agents))
    found: Any = module
    for part in attribute.split("."):
        try:
            found = getattr(found, part)
        except AttributeError:
            close = difflib.get_close_matches(
                part, [candidate for candidate in vars(module) if not candidate.startswith("_")], n=1
            )
            hint = f", did you mean {close[0]}?" if close else ""
            raise Ended(
                f"module {name} has no {attribute!r}{hint}; the module has {_describe_agents(agents, name)}", 2
            ) from None
    if not isinstance(found, Agent):
        raise Ended(
            f"{app} is a {type(found).__name__}, not an Agent; the module has {_describe_agents(agents, name)}", 2
        )
    return found


def _describe_agents(agents: dict[str, Agent], module: str) -> str:
    if not agents:
        return 'no Agent; define one with agent = Agent("name")'
    return "the agents " + ", ".join(f"{module}:{candidate}" for candidate in sorted(agents))


def _import(name: str, verbose: bool) -> Any:
    from streammesh.handlers.handler import declaring

    here = os.getcwd()
    if here not in sys.path:
        sys.path.insert(0, here)
    # If the module started its agent on import, the import would block until that agent stopped.
    token = declaring.set([])
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as error:
        missing = error.name or ""
        if missing and (name == missing or name.startswith(f"{missing}.")):
            raise Ended(
                f"there is no module {missing!r} in {here} or on the Python path; change to the module's directory or "
                "set PYTHONPATH",
                2,
            ) from None
        raise Ended(
            f"module {name} needs {missing!r}, which is not installed in {sys.prefix}; install it in that environment",
            2,
        ) from None
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        # This includes SystemExit, because a silent exit would look like success.
        if verbose:
            traceback.print_exception(error)
        # Point to the user's last frame, because an invalid declaration raises inside streammesh.
        ignored_paths = "importlib", os.path.join(os.path.dirname(os.path.dirname(__file__)), "")
        frames = [
            frame
            for frame in traceback.extract_tb(error.__traceback__)
            if not any(path in frame.filename for path in ignored_paths)
        ]
        where = f" ({frames[-1].filename}:{frames[-1].lineno})" if frames else ""
        if isinstance(error, SyntaxError):
            where = f" ({error.filename}:{error.lineno})"
            raise Ended(f"module {name} cannot be imported: {type(error).__name__}: {error.msg}{where}", 2) from None
        raise Ended(f"module {name} cannot be imported: {error_text(error)}{where}", 2) from None
    finally:
        declaring.reset(token)
