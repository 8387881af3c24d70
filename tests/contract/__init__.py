"""Every kind of work keeps the same promises. Each promise is written once, and runs for each kind."""
