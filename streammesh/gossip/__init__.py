"""The gossip protocol, implemented as a state machine without I/O."""
