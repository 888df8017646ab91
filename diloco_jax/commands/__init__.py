"""One module for each subcommand that works on a run, except `sweep`."""
