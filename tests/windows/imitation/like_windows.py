"""Shows streammesh the standard library of Windows.

Other packages keep the real modules, because they choose their code by `sys.platform`.
"""

import builtins
import sys
from pathlib import Path
from types import ModuleType

MISSING_MODULES = {
    "crypt",
    "curses",
    "fcntl",
    "grp",
    "posix",
    "pty",
    "pwd",
    "readline",
    "resource",
    "syslog",
    "termios",
    "tty",
}
_, *_SECTIONS = Path(__file__).with_name("windows_names.txt").read_text().split("\n\n")
#: Module -> the public names that it has on Windows.
NAMES = {module: set(names.split()) for module, names in (section.split(":") for section in _SECTIONS)}


def is_missing(module: str, name: str) -> bool:
    return module in NAMES and not name.startswith("_") and name not in NAMES[module]


class _Reduced(ModuleType):
    def __getattr__(self, name):
        if is_missing(self.__name__, name):
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r} on Windows")
        return getattr(sys.modules[self.__name__], name)

    def __setattr__(self, name, value):
        setattr(sys.modules[self.__name__], name, value)


def imitate() -> None:
    import asyncio

    real_import, windows_sys = builtins.__import__, _Reduced("sys")
    vars(windows_sys)["platform"] = "win32"

    def reduced_import(name, globals=None, locals=None, fromlist=(), level=0):
        if not str((globals or {}).get("__package__")).startswith("streammesh"):
            return real_import(name, globals, locals, fromlist, level)
        if name in MISSING_MODULES:
            raise ModuleNotFoundError(f"No module named {name!r} on Windows", name=name)
        module = real_import(name, globals, locals, fromlist, level)
        if missing := [each for each in fromlist or () if is_missing(name, each)]:
            raise ImportError(f"cannot import {missing} from {name!r} on Windows")
        if name == "sys" and not fromlist:
            return windows_sys
        return _Reduced(module.__name__) if module.__name__ in NAMES and not fromlist else module

    def not_implemented(*_):
        raise NotImplementedError

    builtins.__import__ = reduced_import
    asyncio.SelectorEventLoop.add_signal_handler = not_implemented
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        stream.reconfigure(encoding="cp1252", errors=stream.errors)
