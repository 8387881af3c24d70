"""Request handlers, with one module per section of the console."""
