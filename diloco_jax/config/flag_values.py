"""Converts the text of `--config.KEY=VALUE` to the type of its setting."""

import ast

_FALSE, _TRUE = ('false', 'f', '0'), ('true', 't', '1')  # As absl spells them.


class _Booleans(ast.NodeTransformer):
  """Reads `true` and `false` in any case, also within a list."""

  def visit_Name(self, node: ast.Name) -> ast.expr:
    word = node.id.lower()
    return ast.Constant(word == 'true') if word in ('true', 'false') else node


def parse(kind: type, text: str) -> object:
  """Returns the value. Raises ValueError if the text is not of that type."""
  if kind is bool:
    if text.lower() not in _FALSE + _TRUE:
      raise ValueError(text)
    return text.lower() in _TRUE
  if kind is int:
    return int(text, 0 if text.startswith(('0o', '0x')) else 10)
  if kind in (float, str):
    return kind(text)
  # This is a list, or a key of `task_args` that holds None.
  try:
    value = ast.literal_eval(
      _Booleans().visit(ast.parse(text.strip(), mode='eval'))
    )
  except (SyntaxError, ValueError):
    value = text
  if kind not in (list, tuple):
    return value
  if not isinstance(value, (list, tuple)):
    raise ValueError(text)
  return kind(value)
