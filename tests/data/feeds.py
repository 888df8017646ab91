"""Makes sure that a feed's batches come from its workers."""


def warm_up(feed):
  """Waits until every worker has a batch, or has failed."""
  for worker in feed._workers:
    worker.ready.wait()
