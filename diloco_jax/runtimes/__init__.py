"""The ways to execute a run: in threads, in processes, in virtual time or compiled.

`running` selects one for `diloco_jax.run`. `roles` has the syncer, the islands and
`connect`, which threads and processes share, and `sites` adds remote participants.
"""
