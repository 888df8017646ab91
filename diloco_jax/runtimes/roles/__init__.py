"""The processes of a run: islands, the syncer and the evaluator."""
