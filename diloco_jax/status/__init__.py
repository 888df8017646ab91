"""The status page: a run seen in a browser while it goes on, and afterwards.

`board` reads a run folder as it grows, `server` serves what it says to the
page (`page`), to scripts (/status.json) and to Prometheus (`exposition`).
"""
