"""Multi-agent scenarios: membership, failure detection and messaging."""
