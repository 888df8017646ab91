"""Writes tables as CSV, Markdown and LaTeX, in which every name stays text."""

from collections.abc import Mapping, Sequence
import csv
import io
import math
import pathlib
import re
import textwrap

from diloco_jax.host.fs import disk
from diloco_jax.telemetry.jsonl import Row

_GREEK = {
  'α': 'alpha', 'β': 'beta', 'γ': 'gamma', 'δ': 'delta', 'ε': 'epsilon', 'η': 'eta',
  'θ': 'theta', 'λ': 'lambda', 'μ': 'mu', 'ρ': 'rho', 'σ': 'sigma', 'τ': 'tau',
}  # fmt: skip
_LATEX = str.maketrans({
  **{x: f'\\{x}' for x in '&%$#_{}'},
  **{x: f'{{{x}}}' for x in '[]*`'},  # `\\` would read the first three.
  **{x: f'$\\{y}$' for x, y in _GREEK.items()},
  '\\': r'\textbackslash{}', '~': r'\textasciitilde{}', '|': r'\textbar{}',
  '^': r'\textasciicircum{}', '<': r'\textless{}', '>': r'\textgreater{}',
  '±': r'$\pm$',
})  # fmt: skip
_LATEX_TABLE = r"""%% This table needs \usepackage{graphicx}.
\begin{table}
\centering
\caption{%(caption)s}
\smallskip
\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}{%%
\renewcommand{\arraystretch}{1.15}%%
\begin{tabular}{%(columns)s}
\hline\noalign{\smallskip}
%(head)s \\
\hline
%(body)s
\hline
\end{tabular}}
\par\smallskip
\parbox{\linewidth}{\footnotesize
%(notes)s}
\end{table}
"""
_FORMULA = tuple('=+-@\t\r')  # A spreadsheet evaluates a cell that begins so.
_HEAD_WIDTH = 12  # LaTeX breaks a column's title after so many characters.


def write_csv(path: pathlib.Path, rows: Sequence[Mapping[str, object]]) -> None:
  """Writes rows, with an apostrophe before text that looks like a formula."""
  text = io.StringIO()
  columns = dict.fromkeys(k for x in rows for k in x)
  writer = csv.DictWriter(text, columns, lineterminator='\n')
  writer.writeheader()
  for row in rows:
    texts = {k: x for k, x in row.items() if isinstance(x, str)}
    formulas = {k: f"'{x}" for k, x in texts.items() if x.startswith(_FORMULA)}
    writer.writerow({**row, **formulas})
  disk.write_atomic(path, text.getvalue())


def number(value: float | None) -> str:
  """Returns four significant digits, or all digits before the decimal point."""
  if value is None:
    return '-'
  return f'{value:.0f}' if 1e3 <= abs(value) < 1e9 else f'{value:.4g}'


def score(row: Row) -> str:
  """Returns the result of an arm with its standard error, or why it has none."""
  if row['seeds_diverged']:
    return f'{row["seeds_diverged"]} of {row["seeds"]} seeds diverged'
  if row['mean'] is None:
    return str(row['status'])
  mean, error = row['mean'], row['standard_error']
  if not error or not 1e-6 < error < 1e6:
    return number(mean) + ('' if error is None else f' ± {error:.2g}')
  # The error has two significant digits.
  decimals = max(0, 1 - math.floor(math.log10(error)))
  return f'{mean:.{decimals}f} ± {error:.{decimals}f}'


def _text(cell: object) -> str:
  if cell is None or isinstance(cell, float):
    return number(cell)
  return ' '.join(str(cell).split())


def _markdown(cell: object) -> str:
  return re.sub(r'[\\`*_\[\]<>|$&~#]', r'\\\g<0>', _text(cell))


def _latex(cell: object) -> str:
  text = re.sub('-(?=-)', '-{}', _text(cell).translate(_LATEX))
  text = re.sub('"([^"]*)"', r"``\1''", text)
  return re.sub(r'(?<![^ (])-(?=\d)', '$-$', text)


def _latex_title(title: str) -> str:
  lines = textwrap.wrap(title, _HEAD_WIDTH, break_long_words=False)
  stacked = r'\\'.join(map(_latex, lines))
  return rf'\begin{{tabular}}[b]{{@{{}}l@{{}}}}{stacked}\end{{tabular}}'


def write(
  stem: pathlib.Path,
  head: Sequence[str],
  rows: Sequence[Sequence[object]],
  notes: Sequence[str],
) -> None:
  """Writes a Markdown and a LaTeX file, whose caption is the first note."""
  lines = (head, ['---'] * len(head), *rows)
  table = '\n'.join(f'| {" | ".join(map(_markdown, x))} |' for x in lines)
  markdown = '\n\n'.join([table, *map(_markdown, notes)])
  disk.write_atomic(stem.with_suffix('.md'), markdown + '\n')
  parts = {
    'caption': _latex(notes[0]),
    'columns': 'l' * len(head),
    'head': ' &\n'.join(map(_latex_title, head)),
    'body': '\n'.join(' & '.join(map(_latex, x)) + r' \\' for x in rows),
    'notes': '\n'.join(_latex(x).removesuffix('.') + '.' for x in notes[1:]),
  }
  disk.write_atomic(stem.with_suffix('.tex'), _LATEX_TABLE % parts)
