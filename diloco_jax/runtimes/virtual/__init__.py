"""Trains real models with a simulated clock, simulated links and injected faults."""
