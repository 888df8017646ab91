"""The append-only log of the protocol's events and decisions."""
