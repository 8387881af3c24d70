"""Plans and applies the retry of a failed run. `runs/engine/retry_history.py` replays the retried journal."""
