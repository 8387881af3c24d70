"""A workflow that provokes every reworded error, and the journals that release 0.3 recorded for it."""
