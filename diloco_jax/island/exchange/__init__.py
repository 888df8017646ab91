"""How an island sends its fragments and adopts their merges. Begin with `owner`."""
