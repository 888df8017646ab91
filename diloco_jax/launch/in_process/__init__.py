"""Runs whose syncer and islands all live in this process."""
