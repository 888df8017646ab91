"""The syncer's state machine and its rules.

Start with `rounds`, and then read `policies` and `guard`. Each module is one rule,
and "rule 5" refers to a section of docs/protocol.md. These terms are used throughout:

  capture  An island's copy of a fragment, from which it makes a contribution.
  driver   The code that executes the actions, and holds all arrays.
  tape     The event log. A line is *durable* once it is on disk.
  shard    One of several syncers that divide the fragments among them.
  move     A payload *moves* when more of its bytes have crossed the link.
"""
