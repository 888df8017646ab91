"""Records what a run has computed, so that it is returned only for the same work.

* `programs` digests the user's parts with `training.traces`.
* `work` names the parts that decide a run's result, besides its settings.
* `starting_model` digests the model from which a run starts.
* `streams` digests the batches that islands read.
* `record` stores both, which `opening` begins before a run trains.
* `verification` compares them with a later call.
* `keeping` lets that call have a stored result, or refuses it.
"""
