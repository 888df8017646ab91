"""Goodput of whole fleets: an aggregate model, without messages or arrays."""
