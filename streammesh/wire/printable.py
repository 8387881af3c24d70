"""Former location of `text.printable`. Import from there in new code."""

from streammesh.text.printable import clean, json_text, logger

__all__ = ["clean", "json_text", "logger"]
