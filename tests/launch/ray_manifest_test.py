"""The manifest for KubeRay, against what its operator takes."""

import contextlib
import functools
import io
import pathlib
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest
import yaml

from diloco_jax import config as config_lib
from diloco_jax.launch import ray_manifest
from diloco_jax.planner import footprint
from diloco_jax.planner import sizing
from diloco_jax.runtimes.processes import ray_hosts

pytestmark = pytest.mark.integration

IMAGE = '--image=REGION-docker.pkg.dev/PROJECT/REPOSITORY/diloco_jax:1'
SIZES = ('--head_memory=1Gi', '--worker_memory=1Gi')
UNPLANNED = ('--topology=v5e:4x4', *SIZES)

# The part of ray.io/v1 that is used: a key with `?` may be missing, no other
# key may be there, a list has one or more of its element, `str: str` is a map.
TEXTS = {str: str}
POD = {
  'spec': {
    'containers': [
      {
        'name': str,
        'image': str,
        'resources': {'requests': TEXTS, 'limits': TEXTS},
        'volumeMounts': [{'name': str, 'mountPath': str}],
        'env?': [
          {
            'name': str,
            'valueFrom': {'secretKeyRef': {'name': str, 'key': str}},
          }
        ],
      }
    ],
    'volumes': [{'name': str, 'persistentVolumeClaim': {'claimName': str}}],
    'nodeSelector?': TEXTS,
  }
}
SCHEMA = {
  'apiVersion': 'ray.io/v1',
  'kind': 'RayJob',
  'metadata': {'name': str},
  'spec': {
    'entrypoint': str,
    'shutdownAfterJobFinishes': bool,
    'backoffLimit': int,
    'rayClusterSpec': {
      'rayVersion': str,
      'enableInTreeAutoscaling': bool,
      'headGroupSpec': {'rayStartParams': TEXTS, 'template': POD},
      'workerGroupSpecs': [
        {
          'groupName': str,
          'replicas': int,
          'minReplicas': int,
          'maxReplicas': int,
          'numOfHosts': int,
          'rayStartParams': TEXTS,
          'template': POD,
        }
      ],
    },
  },
}


def mistakes(schema, value, where='manifest'):
  """What does not fit, each with where it is."""
  if isinstance(schema, type):
    return [] if type(value) is schema else [f'{where}: {value!r}']
  if isinstance(schema, str):
    return [] if value == schema else [f'{where}: {value!r}']
  if isinstance(schema, list):
    if not isinstance(value, list) or not value:
      return [f'{where}: {value!r}']
    return [y for x in value for y in mistakes(schema[0], x, f'{where}[]')]
  if not isinstance(value, dict):
    return [f'{where}: {value!r}']
  if str in schema:
    return [f'{where}.{k}' for k, x in value.items() if type(x) is not str]
  known = {name.rstrip('?'): part for name, part in schema.items()}
  found = [f'{where}.{name}: unknown' for name in value.keys() - known.keys()]
  found += [f'{where}.{name}: missing' for name in schema.keys() - value.keys()
            if not name.endswith('?')]  # fmt: skip
  for name in value.keys() & known.keys():
    found += mistakes(known[name], value[name], f'{where}.{name}')
  return found


@functools.cache  # Planning traces the training step.
def rendered(*flags):
  out = io.StringIO()
  with contextlib.redirect_stdout(out):
    code = ray_manifest.main([IMAGE, *flags])
  assert code == 0
  return out.getvalue()


class ManifestTest(parameterized.TestCase):
  @parameterized.parameters(
    ('v5e:4x4', 4, '4', 'tpu-v5-lite-podslice'),
    ('v5e:2x4', 1, '8', 'tpu-v5-lite-podslice'),
    ('v5p:2x2x4', 4, '4', 'tpu-v5p-slice'),
    ('v6e:8x8', 16, '4', 'tpu-v6e-slice'),
  )
  def test_fits_the_schema_and_the_slice(self, name, hosts, chips, kind):
    job = yaml.safe_load(
      rendered(f'--topology={name}', '--slices_max=9', *SIZES)
    )
    self.assertEmpty(mistakes(SCHEMA, job))
    (group,) = job['spec']['rayClusterSpec']['workerGroupSpecs']
    self.assertEqual(group['numOfHosts'], hosts)
    self.assertEqual(group['maxReplicas'], 9)
    pod = group['template']['spec']
    (island,) = pod['containers']
    self.assertEqual(island['resources']['limits']['google.com/tpu'], chips)
    self.assertIn(kind, pod['nodeSelector'].values())

  def test_the_job_starts_with_one_slice_and_the_cluster_can_grow(self):
    cluster = yaml.safe_load(rendered(*UNPLANNED))['spec']['rayClusterSpec']
    (group,) = cluster['workerGroupSpecs']
    self.assertEqual((group['replicas'], group['maxReplicas']), (1, 4))
    self.assertTrue(cluster['enableInTreeAutoscaling'])

  def test_every_pod_reads_the_variables_from_a_secret(self):
    with (
      mock.patch.dict('os.environ', HF_TOKEN='hunter2'),
      contextlib.redirect_stderr(io.StringIO()) as said,
    ):
      text = rendered(*UNPLANNED, '--env=HF_TOKEN')
    self.assertEmpty(mistakes(SCHEMA, yaml.safe_load(text)))
    self.assertEqual(text.count('key: HF_TOKEN'), 2)
    self.assertIn('kubectl create secret generic diloco-env', said.getvalue())
    self.assertNotIn('hunter2', text + said.getvalue())

  def test_the_schema_finds_mistakes(self):
    job = yaml.safe_load(rendered(*UNPLANNED))
    job['spec']['entryPoint'] = job['spec'].pop('entrypoint')
    job['spec']['rayClusterSpec']['rayVersion'] = 2.6
    self.assertLen(mistakes(SCHEMA, job), 3)

  def test_its_command_is_one_that_train_takes(self):
    entrypoint = yaml.safe_load(rendered(*UNPLANNED))['spec']['entrypoint']
    config = config_lib.default_config()
    config.data.batch = 16
    types = config_lib.leaf_types(config)
    for word in entrypoint.split():
      path, _, text = word.removeprefix('--config.').partition('=')
      if word.startswith('--config.'):
        config.update_from_flattened_dict({path: types[path](text)})
    run = config_lib.resolve(config)
    need = ray_hosts.needs(run)['island', 3]
    self.assertEqual((need.topology, need.parts), ('v5e:4x4', 4))

  def test_the_pods_get_the_memory_that_the_plan_needs(self):
    with mock.patch.object(sizing, 'needs', wraps=sizing.needs) as needs:
      job = yaml.safe_load(rendered.__wrapped__('--config=lm_12b'))
    peaks = footprint.peaks(*needs.call_args.args)
    self.assertGreater(peaks.island, 4 * 11e9)  # Its anchors in f32.
    cluster = job['spec']['rayClusterSpec']
    (slices,) = cluster['workerGroupSpecs']
    self.assertEqual((slices['numOfHosts'], slices['minReplicas']), (16, 1))
    for group, peak in (
      (cluster['headGroupSpec'], peaks.syncer + peaks.evaluator),
      (slices, peaks.island),
    ):
      (pod,) = group['template']['spec']['containers']
      gib = int(pod['resources']['limits']['memory'].removesuffix('Gi'))
      self.assertBetween(gib, 1.2 * peak / 2**30, 2 * peak / 2**30)

  def test_the_head_gets_the_cores_that_isoloco_needs(self):
    words = '--config=bert_large', '--config.sync.merge=isotropic'
    cluster = yaml.safe_load(rendered(*words))['spec']['rayClusterSpec']
    (pod,) = cluster['headGroupSpec']['template']['spec']['containers']
    self.assertBetween(int(pod['resources']['limits']['cpu']), 6, 32)

  def test_a_config_that_is_only_in_the_image_gets_a_warning(self):
    with contextlib.redirect_stderr(io.StringIO()) as said:
      options = ray_manifest.parse([IMAGE, '--config=/in/the/image.py'])
    self.assertIn('--worker_memory', said.getvalue())
    self.assertEqual(options.worker_memory, '64Gi')

  def test_the_documented_manifest_is_what_is_rendered(self):
    stored = pathlib.Path(__file__).with_name('ray_manifest.yaml')
    self.assertEqual(rendered('--slices_max=8'), stored.read_text('utf-8'))


if __name__ == '__main__':
  absltest.main()
