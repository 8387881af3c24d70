"""Gossip as a state machine on a virtual clock, in a network that loses, delays, duplicates and partitions frames."""
