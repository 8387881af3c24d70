"""The web console. `create_app` builds the ASGI application, and `streammesh web` serves it."""

from streammesh.web.access import Viewer
from streammesh.web.application import create_app

__all__ = ["Viewer", "create_app"]
