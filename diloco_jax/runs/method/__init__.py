"""What a run exchanges, and how it is encoded and merged. It needs no Flax."""
