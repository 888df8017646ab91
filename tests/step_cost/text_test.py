"""The step counter on short HLO texts, whose costs are worked out by hand."""

import pytest

from experiments.benchmarks.step_cost import cost
from experiments.benchmarks.step_cost import hlo

# On this chip, the time of a collective or of a copy equals its bytes.
CHIP = cost.Chip(
  bf16_flops_per_s=4,
  f32_flops_per_s=2,
  memory_bytes_per_s=1,
  link_bytes_per_s=1,
)


def computation(name, *lines):
  """Returns a computation whose last line is its root."""
  body = ''.join(f'  {x}\n' for x in lines[:-1])
  return f'{name} () -> () {{\n{body}  ROOT {lines[-1]}\n}}\n'


def analyze(*entry, called=''):
  heading = 'HloModule test, is_scheduled=true, num_partitions=8\n'
  text = heading + called + computation('ENTRY %main', *entry)
  return cost.analyze(text, CHIP)


@pytest.mark.parametrize(
  ('dtype', 'expected'),
  [('f32', 24), ('bf16', 12), ('f8e4m3fn', 6), ('pred', 6), ('s4', 3)],
)
def test_bytes_of_six_elements(dtype, expected):
  assert hlo.Array(dtype, (2, 3)).bytes == expected


@pytest.mark.parametrize(
  ('dtype', 'n', 'seconds'),
  [
    ('f32', 2, 48),  # Moving 3 * 4 * 4 bytes outlasts 16 FLOPs.
    ('f32', 100, 1_000_000),  # 2,000,000 FLOPs outlast 120,000 bytes.
    ('bf16', 100, 500_000),
  ],
)
def test_a_kernel_is_limited_by_flops_or_by_memory(dtype, n, seconds):
  matrix = f'{dtype}[{n},{n}]'
  costs = analyze(
    f'%x = {matrix} parameter(0)',
    f'%y = {matrix} parameter(1)',
    f'%z = {matrix} dot(%x, %y), lhs_contracting_dims={{1}}',
  )
  assert costs['seconds']['schedule'] == seconds


def test_the_workspace_of_cublas_is_not_traffic():
  costs = analyze(
    '%x = bf16[16,8] parameter(0)',
    '%y = bf16[16,4] parameter(1)',
    '%z = (bf16[8,4], s8[4096]) custom-call(%x, %y),'
    ' custom_call_target="__cublas$gemm",'
    ' backend_config={"lhs_contracting_dimensions":["0"]}',
  )
  assert costs['flops'] == {'bf16': 2 * 8 * 16 * 4}
  assert costs['memory'] == {'matmuls': 2 * (16 * 8 + 16 * 4 + 8 * 4)}


@pytest.mark.parametrize(
  ('work', 'name'),
  [
    ('custom-call(%x), custom_call_target="eigh"', 'eigh'),
    ('convolution(%x, %x), dim_labels=bf_io->bf', 'convolution'),
  ],
)
def test_kernels_with_unknown_flops_are_named(work, name):
  costs = analyze('%x = f32[4,4] parameter(0)', f'%y = f32[4,4] {work}')
  assert costs['count'] == {'kernels': 1, f'without FLOPs: {name}': 1}


@pytest.mark.parametrize(
  ('shape', 'lines', 'expected'),
  [
    # The intermediate value stays in registers, and the operand is read once.
    (
      'f32[100]',
      ['%a = f32[100] negate(%p)', '%b = f32[100] add(%a, %p)'],
      400 + 400,
    ),
    # Only the index and ten elements are read.
    ('f32[10]', ['%a = f32[10] dynamic-slice(%p, %i)'], 4 + 40 + 40),
    (
      'bf16[10]',
      ['%a = bf16[100] convert(%p)', '%b = bf16[10] slice(%a)'],
      40 + 20,
    ),
    # The index is read, and ten elements are written in place.
    (
      'f32[100]',
      [
        '%a = f32[10] iota()',
        '%b = f32[100] dynamic-update-slice(%p, %a, %i)',
      ],
      4 + 40,
    ),
  ],
)
def test_memory_traffic_of_a_fusion(shape, lines, expected):
  costs = analyze(
    '%x = f32[100] parameter(0)',
    '%k = s32[] parameter(1)',
    f'%y = {shape} fusion(%x, %k), kind=kLoop, calls=%fused',
    called=computation(
      '%fused', '%p = f32[100] parameter(0)', '%i = s32[] parameter(1)', *lines
    ),
  )
  assert costs['memory'] == {'other': expected}


@pytest.mark.parametrize(
  ('groups', 'devices'),
  [
    ('{}', 8),
    ('{{0,1,2,3,4,5,6,7}}', 8),
    ('{{0,4},{1,5},{2,6},{3,7}}', 2),
    ('[2,4]<=[8]', 4),
    ('[4,2]<=[2,4]T(1,0)', 2),
    ("mesh['a'=2,'b'=4] {'b'}", 4),
    ("mesh['a'=2,'b'=4] {'a','b'}", 8),
    ("mesh['a'=8] {'a':(4)2}", 2),
  ],
)
def test_notations_of_groups(groups, devices):
  costs = analyze(
    '%x = f32[25] parameter(0)',
    f'%y = f32[{25 * devices}] all-gather(%x), replica_groups={groups}',
  )
  assert costs['sent'] == {'all-gather f32': 100 * (devices - 1)}


def test_a_combined_collective_sends_each_operand():
  costs = analyze(
    '%x = f32[8] parameter(0)',
    '%y = bf16[8] parameter(1)',
    '%z = (f32[8], bf16[8]) all-reduce(%x, %y), replica_groups=[4,2]<=[8]',
  )
  assert costs['sent'] == {'all-reduce f32': 32, 'all-reduce bf16': 16}
  assert costs['count'] == {'collectives': 1}


# Each collective takes 100 s, the short kernel 40 s and the long one 160 s.
INPUTS = (
  '%x = f32[25] parameter(0)',
  '%few = f32[5] parameter(1)',
  '%many = f32[20] parameter(2)',
)
SHORT = '%short = f32[5] negate(%few)'
LONG = '%long = f32[20] negate(%many)'
BLOCKING = '%sum = f32[25] all-reduce(%x), replica_groups=[4,2]<=[8]'
START = '%start = f32[25] all-reduce-start(%x), replica_groups=[4,2]<=[8]'
DONE = '%done = f32[25] all-reduce-done(%start)'
SYNCHRONOUS_START = START + ', backend_config={"is_sync":true}'
SECOND_START = '%start2 = f32[25] collective-permute-start(%x)'
SECOND_DONE = '%done2 = f32[25] collective-permute-done(%start2)'
WRAPPED_START = '%start = ((f32[25]), f32[25]) async-start(%x), calls=%wrapped'
WRAPPED_DONE = '%done = f32[25] async-done(%start)'
SCHEDULES = {
  'blocking': ([BLOCKING, SHORT], 100 + 40),
  'kernel before': ([SHORT, START, DONE], 40 + 100),
  'kernel after': ([START, DONE, SHORT], 100 + 40),
  'kernel hidden': ([START, SHORT, DONE], 100),
  'collective hidden': ([START, LONG, DONE], 160),
  'synchronous': ([SYNCHRONOUS_START, LONG, DONE], 100 + 160),
  'wrapped': ([WRAPPED_START, SHORT, WRAPPED_DONE, LONG], 100 + 160),
  'one link': ([START, SECOND_START, LONG, DONE, SECOND_DONE], 100 + 100),
  'own wait': ([START, SECOND_START, DONE, LONG, SECOND_DONE], 100 + 160),
}


@pytest.mark.parametrize('name', SCHEDULES)
def test_overlap(name):
  lines, seconds = SCHEDULES[name]
  wrapped = computation('%wrapped', INPUTS[0], BLOCKING)
  costs = analyze(*INPUTS, *lines, called=wrapped)
  assert costs['seconds']['schedule'] == seconds


def test_a_loop_repeats_the_schedule_of_its_body():
  costs = analyze(
    '%state = (f32[25]) parameter(0)',
    '%loop = (f32[25]) while(%state), condition=%test, body=%body,'
    ' backend_config={"known_trip_count":{"n":"3"}}',
    called=computation('%body', *INPUTS, START, SHORT, DONE, LONG),
  )
  assert costs['seconds'] == {
    'schedule': 3 * (100 + 160),
    'kernels': 3 * (40 + 160),
    'links': 3 * 100,
    'matmuls': 0,
  }
  assert costs['sent'] == {'all-reduce f32': 3 * 100}
  assert costs['count'] == {'kernels': 6, 'collectives': 3}
  # These FLOPs take 195 s at the peak, which is a quarter of the schedule.
  assert cost.ceiling(costs, 780, CHIP) == 0.25


@pytest.mark.parametrize(
  'branches',
  [
    'branch_computations={%cheap, %costly}',
    'true_computation=%costly, false_computation=%cheap',
  ],
)
def test_the_slowest_branch_is_listed_apart(branches):
  cheap = computation('%cheap', *INPUTS, SHORT)
  costly = computation('%costly', *INPUTS, BLOCKING, LONG)
  costs = analyze(
    '%p = pred[] parameter(0)',
    f'%y = f32[] conditional(%p), {branches}',
    called=cheap + costly,
  )
  assert costs['count'] == {'host waits': 1}
  assert costs['seconds'] == {'schedule': 0}
  assert costs['if due: sent'] == {'all-reduce f32': 100}
  assert costs['if due: memory'] == {'other': 160}
  assert cost.total(costs, 'sent') == 0
