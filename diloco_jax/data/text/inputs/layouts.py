"""Recognizes the folders in which other frameworks keep their token files.

Beside the token files, such a folder has indices, and often the text that the
tokens were made from. That text includes the held-out data.
"""

from collections.abc import Sequence
import posixpath
import re

from diloco_jax.data.text.inputs import names

SOURCE_TEXT = 'text beside token files'
_INDICES = re.compile(
  # Megatron's maps of documents and samples, in their older and newer names.
  r'.*_indexmap_.*\.npy'
  r'|.*_(doc|sample|shuffle)_idx\.npy'
  r'|.*Dataset.*-(\w+_index\.npy|description\.txt)'
  r'|[0-9a-f]{32}(\.dsc|_(sample_)?index\.npy)'
  # The offsets, counts and loss masks of datatrove.
  r'|.*\.ds\.(index|metadata|loss)'
)


def is_token_file(name: str) -> bool:
  return names.suffix(name) in names.TOKENS


def _dolma_offsets(name: str) -> str:
  return f'{name.removesuffix(".npy")}.csv.gz'


def _is_from_a_framework(name: str, files: set[str]) -> bool:
  """Returns whether a token file has the companion that its framework writes."""
  stem, suffix = posixpath.splitext(name)
  companions = {
    '.bin': f'{stem}.idx',  # Megatron.
    '.ds': f'{name}.index',  # datatrove.
    '.npy': _dolma_offsets(name),
  }
  if posixpath.basename(name) == 'train.bin':  # nanoGPT.
    if posixpath.join(posixpath.dirname(name), 'val.bin') in files:
      return True
  return companions.get(suffix) in files


def reasons_to_skip(files: Sequence[str]) -> dict[str, str]:
  """Maps the files that only accompany a folder's token files to the reason."""
  present = set(files)
  indices = {x for x in files if _INDICES.fullmatch(posixpath.basename(x))}
  tokens = {x for x in present - indices if is_token_file(x)}
  if not tokens:
    return {}
  indices |= present & {_dolma_offsets(x) for x in tokens}
  reasons = dict.fromkeys(sorted(indices), 'metadata')
  if any(_is_from_a_framework(x, present) for x in tokens):
    for name in sorted(present - tokens - indices):
      is_script = names.suffix(name) in ('.py', '.sh')
      reasons[name] = 'metadata' if is_script else SOURCE_TEXT
  return reasons
