"""Reads and writes the models that a run starts from and keeps."""
