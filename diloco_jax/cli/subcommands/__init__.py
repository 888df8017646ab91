"""One module for each subcommand. Its `main` gets the parsed flags and their words."""
