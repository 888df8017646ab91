"""What a compiled run needs of its devices, which a run checks and `plan` predicts."""
