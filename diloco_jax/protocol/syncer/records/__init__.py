"""The state that each of the syncer's rules owns.

The records in `records/X.py` belong to the rule in `X.py`, one level up. Any rule
may read them, but only that one changes them, and `tests/layers_test.py` checks
this. They are apart from their rules only because `state.py` has to import them.

Times are seconds on the syncer's clock.
"""

NEVER = float('inf')  # A time that never comes. Its negative has always passed.
