"""Reads and writes language models in the Hugging Face format."""
