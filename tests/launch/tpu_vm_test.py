"""Runs on Cloud TPU VMs, against a command `gcloud` that only writes down."""

import contextlib
import io
import os
import pathlib
import textwrap
from unittest import mock

from absl.testing import absltest

from diloco_jax import __version__
from diloco_jax.launch import tpu_vm

TRANSCRIPT = pathlib.Path(__file__).parent / 'tpu_vm.txt'
WORDS = (
  '--config=experiments/configs/quickstart.py',
  '--project=mine',
  '--zone=us-west4-a',
  '--slices=2',
  '--spot',
)

# Slice 0 is there and ready. Slice 1 is made at the first look, for which
# there is no room before the second, and is taken away before the fourth. At
# the second look the syncer's machine does not answer.
GCLOUD = """\
  #!/bin/bash
  cd "$(dirname "$0")"
  echo "$*" >> calls
  case "$*" in
    *'list --filter=name~(^|/)diloco-0$'*) echo READY ;;
    *'list --filter=name~(^|/)diloco-1$'*)
      echo x >> looks
      case $(wc -l < looks) in
        1 | 2) ;;
        3) echo READY ;;
        4) echo PREEMPTED ;;
        *) echo READY ;;
      esac ;;
    *'create diloco-1'*) echo x >> creates; [ $(wc -l < creates) != 1 ] ;;
    *summary.json*)
      [ $(wc -l < looks) != 2 ] || exit 1
      [ $(wc -l < looks) -lt 5 ] || echo run/summary.json ;;
  esac
"""


class TpuVmTest(absltest.TestCase):
  def printed(self, *words):
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
      self.assertEqual(tpu_vm.main([*WORDS, *words]), 0)
    return out.getvalue()

  def test_transcript(self):
    """To write it anew: the command is in its first line."""
    first, _, rest = TRANSCRIPT.read_text('utf-8').partition('\n')
    self.assertIn(' '.join(WORDS), first)
    self.assertEqual(self.printed('--dry_run').replace(__version__, 'X'), rest)

  def run_against(self, gcloud):
    """What `gcloud` was called with, in a run to its end."""
    folder = pathlib.Path(self.create_tempdir().full_path)
    for name, text in (('gcloud', gcloud), ('python', '#!/bin/bash\n')):
      (folder / name).write_text(textwrap.dedent(text), 'utf-8')
      (folder / name).chmod(0o755)
    path = f'{folder}:{os.environ["PATH"]}'
    with mock.patch.dict(os.environ, {'PATH': path}):
      self.printed('--look_every_s=0')
    return (folder / 'calls').read_text('utf-8').splitlines()

  def test_what_is_taken_away_is_made_and_started_again(self):
    calls = self.run_against(GCLOUD)
    tpu = [x.removeprefix('compute tpus tpu-vm ') for x in calls if 'tpus' in x]
    done = [x.split(' --')[0] for x in tpu if not x.startswith('list')]
    install = [
      f'scp dist/{tpu_vm.WHEEL} constraints.txt dist/token diloco-%d:',
      'ssh diloco-%d',
    ]
    start = 'ssh diloco-%d'  # at every look
    self.assertEqual(
      done,
      [
        *(x % 0 for x in install),  # found, so it is not created
        start % 0,
        'create diloco-1',  # no room
        start % 0,
        'create diloco-1',
        *(x % 1 for x in install),
        start % 1,
        *(start % 0, start % 1),
        start % 0,
        'delete diloco-1',
        'create diloco-1',
        *(x % 1 for x in install),
        start % 1,
        *(start % 0, start % 1),
      ],
    )

  def test_every_line_that_is_run_was_in_the_transcript(self):
    promised = self.printed('--dry_run').replace("'", '')
    for call in self.run_against(GCLOUD):
      with self.subTest(call):
        self.assertIn(call, promised)


if __name__ == '__main__':
  absltest.main()
