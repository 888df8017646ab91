"""Checkpoints: TensorStore holds their arrays, and Orbax their structure."""
