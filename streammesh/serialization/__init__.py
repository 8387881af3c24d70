"""Converts values to and from JSON. Encoding follows the runtime type, and decoding follows the annotation."""
