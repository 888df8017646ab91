"""Sweeps: many runs in virtual time, beside a data-parallel baseline."""
