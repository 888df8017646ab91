"""Reads what earlier releases have stored, so that the rest sees today's formats.

A migration converts in memory and changes no file. A resume later stores its settings
and checkpoints in today's formats, each with one atomic rename.

* `settings`: stored configurations, their hashes, and the meaning of data positions.
* `modules`: the earlier paths of the package's modules.
* `readers` and `whole_corpus`: the text, as earlier releases read it.
* `tensor_axes`: the tensors, as the first releases divided them.
* `checkpoints`, `script_checkpoints` and `script_folders`: stored arrays.
* `buckets`, `model_records` and `positions`: what earlier runs lack or have besides.
* `logs`: event logs that were written under other rules.

Each module is on the layer of the package whose format it reads.
"""
