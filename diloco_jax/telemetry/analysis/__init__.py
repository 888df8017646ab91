"""Reads run directories and computes their totals."""
