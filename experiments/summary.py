"""Write the table of experiments/README.md from the pages of the studies.

  python experiments/summary.py

A page has a title, a **Question.** and, once it has run at size, a
**Verdict.**, each in one line.
"""

import pathlib
import re

HERE = pathlib.Path(__file__).parent
MARKER = '<!-- table -->'
ORDER = (
  'studies/traces', 'headline',
  *(f'studies/{x}' for x in (
    'methods', 'pace', 'elasticity', 'parity', 'scaling', 'pretraining', 'ablation',
    'quality', 'sites', 'recovery', 'finetune', 'chat', 'vision',
    'fleet/table1', 'fleet/table4', 'fleet/heterogeneous',
    'fleet/scavenging', 'fleet/claims',
  )),
)  # fmt: skip


def line_of(text: str, name: str) -> str:
  found = re.search(rf'^\*\*{name}\.\*\* (.+)$', text, re.MULTILINE)
  return found[1] if found else 'Not run at full size yet.'


def main() -> None:
  """Put the table between the markers."""
  lines = ['| study | question | verdict |', '|---|---|---|']
  for name in ORDER:
    text = (HERE / name / 'README.md').read_text('utf-8')
    title = text.splitlines()[0].removeprefix('# ')
    lines.append(
      f'| [{title}]({name}/README.md) | {line_of(text, "Question")} | '
      f'{line_of(text, "Verdict")} |'
    )
  path = HERE / 'README.md'
  before, _, after = path.read_text('utf-8').split(MARKER)
  table = '\n'.join(lines)
  path.write_text(
    f'{before}{MARKER}\n\n{table}\n\n{MARKER}{after}', encoding='utf-8'
  )


if __name__ == '__main__':
  main()
