"""Access to Redis. No other package talks to the server directly."""
