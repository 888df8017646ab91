"""Checks a simulated run against independent bookkeeping."""
