"""The ways to execute a run: in threads, in processes, in virtual time or compiled.

`running` selects one for `diloco_jax.run`. Threads and processes share the packages
`roles`, `sites` and `status`.
"""
