"""The island's state machine and its rules."""
