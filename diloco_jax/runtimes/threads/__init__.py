"""The runtime whose syncer and islands are threads of one process."""
