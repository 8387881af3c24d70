"""In this folder, `mesh` is the plugin's fixture instead of the fixture that the other tests share."""

from streammesh.testing.plugin import mesh

__all__ = ["mesh"]
