"""Starts and supervises processes on this host or on Ray."""
