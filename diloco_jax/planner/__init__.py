"""Estimates what a run needs before it starts."""
