"""The POSIX features that Windows lacks. Clients and tests work without them, but agent processes do not."""

import os

#: Whether the system can fork. Every such system also has signals, process groups, file locks and Unix sockets.
HAS_POSIX = hasattr(os, "fork")

register_at_fork = os.register_at_fork if HAS_POSIX else lambda **hooks: None


def require_posix(what: str, instead: str) -> None:
    """Raise ConfigError if ``what`` cannot work on this system. ``instead`` tells the user what to do."""
    if not HAS_POSIX:
        from streammesh.errors import ConfigError

        raise ConfigError(f"{what} needs Linux, macOS or WSL; {instead}")
