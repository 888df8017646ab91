"""`report`: regenerate a run's summary.json and report.html."""

from collections.abc import Sequence

from absl import flags


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  from diloco_jax.bucket import reading
  from diloco_jax.runs.directory import report

  folder = reading.local(args.workdir, reading.RECORDS)
  return report.close_books(folder.absolute())
