"""Discovery of primaries with Redis Sentinel and Redis Cluster."""
