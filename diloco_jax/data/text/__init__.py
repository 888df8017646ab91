"""The pipeline of the built-in text tasks, from files and chats to batches of tokens."""
