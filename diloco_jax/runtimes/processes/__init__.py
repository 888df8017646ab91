"""The runtime whose syncer and islands are processes, on this machine or elsewhere."""
