"""This process and its machine: clocks, threads, memory, ports and the event loop."""
