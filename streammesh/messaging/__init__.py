"""Direct messages, broadcasts, requests and topics."""
