"""Names of earlier releases that the package itself no longer uses.

Each module has a table `NAMES`, from an old module path to its former names.
`diloco_jax.moved` imports it on demand; nothing else may.
"""
