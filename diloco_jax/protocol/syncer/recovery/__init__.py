"""The rules that bring a syncer or an island back after a crash (rules 9 and 10).

A restarted syncer goes through four stages, whose state is in `record`:

1. `members` rebuilds its islands and their token counts from the event log.
2. `asking` finds out which version of each fragment every island holds.
3. `fetching` chooses the newest versions that the event log confirms, and gets them.
4. `reopening` logs that choice, and lets the run continue.
"""
