"""Starts the imitation in every process that has this folder on its PYTHONPATH."""

import like_windows

like_windows.imitate()
