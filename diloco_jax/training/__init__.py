"""The inner training of one model: its optimizers, sharding and compiled steps.

Nothing here knows of the syncer. Muon is in `muon`, and the step in `train_step`.
"""
