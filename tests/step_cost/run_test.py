"""The command line of the step counter."""

import json

import pytest

from diloco_jax.planner import gpu_compiler
from experiments.benchmarks.step_cost import run

# The product has 2e12 FLOPs and moves 6e8 bytes. The all-gather sends 2e8.
PROGRAM = """// hlo_cost {"model_flops": 1e12, "least_sent": 1e8}
HloModule test, num_partitions=2
ENTRY %main () -> () {
  %x = bf16[10000,10000] parameter(0)
  %y = bf16[10000,10000] dot(%x, %x), lhs_contracting_dims={1}
  ROOT %z = bf16[20000,10000] all-gather(%y), replica_groups={{0,1}}
}
"""


@pytest.fixture
def program(tmp_path):
  path = tmp_path / 'step.hlo'
  path.write_text(PROGRAM)
  return str(path)


def refusal(capsys, *arguments):
  assert run.main(arguments) == 2
  output = capsys.readouterr()
  assert not output.out
  return output.err


def test_the_report(program, capsys):
  assert run.main([program, '--chip=a100', '--link=10', '--top=1']) == 0
  # At 312 TFLOP/s, the model's FLOPs take 3.205 ms and the product 6.410 ms.
  assert [x.strip() for x in capsys.readouterr().out.splitlines()] == [
    'model_flops 1e+12, least_sent 1e+08, kernels 1, collectives 1',
    'flops: 2 T = 2.00 x the least (bf16 2)',
    'sent: 0.2 GB = 2.00 x the least (all-gather bf16 0.2)',
    'memory: 0.6 GB (matmuls 0.6)',
    'modelled ms: schedule 26.4, links 20.0, matmuls 6.4, kernels 6.4',
    (
      'MFU ceiling, not a measurement: 12.1% (16.0% with full overlap,'
      ' 50.0% with only the matrix products)'
    ),
    '0.20 GB  all-gather of bf16[10000,10000] among 2',
    '6.41 ms  y bf16[10000,10000]',
  ]


@pytest.mark.parametrize(
  ('content', 'message'),
  [
    (b'', 'no ENTRY computation'),
    (b'\xff\x00 not HLO', 'no ENTRY computation'),
    (PROGRAM.partition('ROOT')[0].encode(), 'no ENTRY computation'),
    (PROGRAM.replace('(%y)', '(%w)').encode(), 'undefined operand %w'),
    (PROGRAM.replace('dot(%x, %x)', 'call(), to_apply=%f').encode(), '%f'),
    (PROGRAM.replace('1e12', 'many').encode(), 'JSON object of numbers'),
  ],
  ids=['empty', 'binary', 'truncated', 'operand', 'computation', 'facts'],
)
def test_a_file_without_valid_hlo(tmp_path, capsys, content, message):
  path = tmp_path / 'step.hlo'
  path.write_bytes(content)
  assert message in refusal(capsys, str(path))


@pytest.mark.parametrize(
  ('argument', 'message'),
  [
    ('model.depth=1', 'already compiled'),
    ('--link=0', '--link: got 0.0'),
    ('--top=-1', '--top: got -1'),
    ('--save=no/such/folder/step.hlo', 'a folder that exists'),
  ],
)
def test_bad_arguments(program, capsys, argument, message):
  assert message in refusal(capsys, program, argument)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ('lm_1b_gp', 'did you mean lm_1b_gpu?'),
    ('tiny model.dept=1', 'model.dept: got an unknown setting'),
    ('tiny modle.depth=1', 'modle.depth: got an unknown setting'),
    ('tiny model.depth', 'expected SETTING=VALUE'),
    ('tiny model.depth=deep', 'expected a value of type int'),
    ('tiny model.depth=-1', 'model.depth: got -1'),
    ('tiny model.depth=1 xla_unknown=1', 'xla_unknown'),
    ('lm_1b_gpu', 'the GPU compiler is missing'),
  ],
)
def test_a_bad_config(monkeypatch, capsys, arguments, message):
  monkeypatch.setattr(gpu_compiler, 'is_installed', lambda: False)
  assert message in refusal(capsys, *arguments.split())


@pytest.mark.integration
def test_a_config_and_its_saved_hlo(tmp_path, capsys):
  saved = str(tmp_path / 'step.hlo')
  settings = [
    'model.depth=1',
    'model.width=32',
    'model.heads=2',
    'model.mlp_size=64',
    'model.vocab=256',
    'data.batch=2',
    'data.sequence=16',
  ]
  assert run.main(['tiny', *settings, '--json', '--save', saved]) == 0
  found = json.loads(capsys.readouterr().out)
  # The weights are those of attention, the gated MLP and the output layer.
  weights = 4 * 32 * 32 + 3 * 32 * 64 + 32 * 256
  # Attention has two products forward, and four backward.
  attention = 6 * (2 * 16 * 32)
  tokens = 2 * 16
  assert found['model_flops'] == tokens * (6 * weights + attention / 2)
  # The CPU also computes the scores that the causal mask hides.
  assert found['flops'] == {'f32': tokens * (6 * weights + attention)}
  assert found['least_sent'] == 0

  assert run.main([saved, '--json']) == 0
  assert json.loads(capsys.readouterr().out) == found
