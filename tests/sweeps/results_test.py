"""The notes under a sweep's table."""

from diloco_jax.sweeps import results


def edges(losses):
  rates = [0.1, 0.3, 1.0]
  rows = [
    {'arm': f'{name}, lr={lr}', 'lr': lr, 'status': 'ok', 'eval_loss': loss}
    for name, own in losses.items()
    for lr, loss in zip(rates, own, strict=True)
  ]
  return list(results._edges(rows, {'lr': rates}))


def test_each_method_gets_its_own_note_about_the_edge():
  losses = {'inside': [2, 1, 2], 'high': [5, 4, 3], 'unaffected': [6, 6, 6]}
  assert edges(losses) == [
    'The best lr, 1.0, is at the edge of the grid for high.'
  ]


def test_a_single_method_is_not_named():
  assert edges({'low': [1, 2, 3]}) == [
    'The best lr, 0.1, is at the edge of the grid.'
  ]
