"""Compares the chosen attention kernel with plain attention on this machine."""
