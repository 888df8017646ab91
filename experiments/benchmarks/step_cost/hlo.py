"""Parses the HLO text of a compiled program. It does not need JAX."""

from collections.abc import Mapping
import dataclasses
import json
import math
import re
from typing import NamedTuple

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

ENTRY = 'ENTRY'

_FACTS_PREFIX = '// hlo_cost '
_COMPUTATION = re.compile(r'(?P<entry>ENTRY )?%(?P<name>[\w.-]+) .*\{$')
_INSTRUCTION = re.compile(
  r'\s+(?P<root>ROOT )?%(?P<name>[\w.-]+) = (?P<shape>.*?)'
  r' (?P<opcode>[a-z][\w-]*)\((?P<text>.*)'
)
_ARRAY = re.compile(r'(\w+)\[([\d,]*)\]')
_NAME = re.compile(r'%([\w.-]+)')


class Array(NamedTuple):
  """The type of an array, such as `bf16[8,128]`."""

  dtype: str
  shape: tuple[int, ...]

  @property
  def size(self) -> int:
    return math.prod(self.shape)

  @property
  def bytes(self) -> float:
    digits = re.search(r'\d+', self.dtype)
    bits = int(digits[0]) if digits else 8  # The name `pred` has no width.
    return self.size * bits / 8

  def __str__(self) -> str:
    dimensions = ','.join(map(str, self.shape))
    return f'{self.dtype}[{dimensions}]'


@dataclasses.dataclass(eq=False)
class Instruction:
  """One line of a computation."""

  name: str
  opcode: str
  results: list[Array]  # A tuple is flattened.
  operands: list['Instruction'] = dataclasses.field(repr=False)
  text: str  # Everything that follows the opcode.
  is_root: bool
  users: list['Instruction'] = dataclasses.field(
    default_factory=list, repr=False
  )

  @property
  def bytes(self) -> float:
    return sum(x.bytes for x in self.results)

  @property
  def target(self) -> str:
    """The name of a custom call's function, or '' for other instructions."""
    return self.find(r'custom_call_target="(.*?)"')

  def find(self, pattern: str) -> str:
    """Returns the first group of the pattern's first match, or ''."""
    match = re.search(pattern, self.text)
    return match[1] if match else ''

  def callee(self, attribute: str = 'calls') -> str:
    """Returns the name of the computation that an attribute gives, or ''."""
    return self.find(rf'\b{attribute}=%?([\w.-]+)')


class Module(NamedTuple):
  """The program that each device runs."""

  # The instructions are in their compiled order. The entry's key is `ENTRY`.
  computations: dict[str, list[Instruction]]
  devices: int

  def called(self, name: str) -> list[Instruction]:
    """Returns a computation. Raises UserError if the text lacks it."""
    if name not in self.computations:
      raise _not_hlo(f'no computation %{name}')
    return self.computations[name]


def integers(text: str) -> tuple[int, ...]:
  return tuple(map(int, re.findall(r'\d+', text)))


def parse(text: str) -> Module:
  """Parses the result of `jax.stages.Compiled.as_text`.

  Raises:
    UserError: The text has no complete entry computation, or it uses a value
      that it does not define.
  """
  computations: dict[str, list[Instruction]] = {}
  instructions: list[Instruction] = []
  defined: dict[str, Instruction] = {}
  for line in text.splitlines():
    if heading := _COMPUTATION.match(line):
      instructions = []
      defined = {}
      name = ENTRY if heading['entry'] else heading['name']
      computations[name] = instructions
    elif match := _INSTRUCTION.match(line):
      instruction = _instruction(match, defined)
      defined[instruction.name] = instruction
      instructions.append(instruction)
  if not any(x.is_root for x in computations.get(ENTRY, ())):
    raise _not_hlo('no ENTRY computation with a ROOT')
  partitions = re.search(r'num_partitions=(\d+)', text)
  return Module(computations, int(partitions[1]) if partitions else 1)


def _instruction(
  match: re.Match[str], defined: Mapping[str, Instruction]
) -> Instruction:
  """Returns a line's instruction, and adds it to the users of its operands."""
  operand_names = _NAME.findall(match['text'].partition(')')[0])
  for name in operand_names:
    if name not in defined:
      raise _not_hlo(f'the undefined operand %{name}')
  arrays = _ARRAY.findall(match['shape'])
  instruction = Instruction(
    name=match['name'],
    opcode=match['opcode'],
    results=[Array(dtype, integers(shape)) for dtype, shape in arrays],
    operands=[defined[name] for name in operand_names],
    text=match['text'],
    is_root=bool(match['root']),
  )
  for operand in instruction.operands:
    operand.users.append(instruction)
  return instruction


def with_facts(text: str, facts: Mapping[str, float]) -> str:
  """Returns HLO text after a comment with figures that it does not contain."""
  return f'{_FACTS_PREFIX}{json.dumps(facts)}\n{text}'


def facts(text: str) -> dict[str, float]:
  """Returns the figures that `with_facts` added, if any. Raises UserError."""
  line = text.partition('\n')[0]
  if not line.startswith(_FACTS_PREFIX):
    return {}
  problem = 'a first line that is not a JSON object of numbers'
  try:
    found = json.loads(line.removeprefix(_FACTS_PREFIX))
  except ValueError as e:
    raise _not_hlo(problem) from e
  if not isinstance(found, dict):
    raise _not_hlo(problem)
  if not all(isinstance(x, int | float) for x in found.values()):
    raise _not_hlo(problem)
  return found


def _not_hlo(got: str) -> UserError:
  expected = 'the HLO of a compiled program'
  fix = 'write it with --save or with `lower(...).compile().as_text()`'
  return UserError([Problem('the HLO text', got, expected, fix)])
