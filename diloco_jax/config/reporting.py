"""Prints the warnings that arise while a config is resolved."""


def warn(text: str) -> None:
  from diloco_jax.telemetry import logs  # It imports NumPy.

  logs.tell(logs.WARNING, text)
