"""The gallery's equations as NumPy loops, which share no code with it.

Each function trains one square matrix, and returns the global model. The gradient of
an island is its matrix minus its target of that step.
"""

import numpy as np
import scipy.fft
import scipy.linalg

M, H, STEPS, SIDE = 3, 4, 32, 16
DECAY = 0.04
REFRESH_EVERY = 6
_random = np.random.default_rng(37)
START = np.float32(0.1 * _random.normal(size=(SIDE, SIDE)))
TARGETS = np.float32(
  _random.normal(size=(M, SIDE, SIDE))
  + _random.normal(size=(STEPS, M, SIDE, SIDE))
)


def rate(t):
  return min(1, (t + 1) / H) * min(1, (STEPS - t) / (STEPS - STEPS // 5))


def norm(x):
  return np.linalg.norm(x, axis=(-2, -1), keepdims=True)


def clip(g):
  return g / np.maximum(1, norm(g))


def copies(x):
  return np.tile(np.float64(x), (M, 1, 1))


class Adam:
  def __init__(self, lr, b1=0.8, b2=0.99):
    self.lr, self.b1, self.b2, self.u, self.v = lr, b1, b2, 0, 0

  def __call__(self, x, g, t):
    self.u = self.b1 * self.u + (1 - self.b1) * g
    self.v = self.b2 * self.v + (1 - self.b2) * g**2
    u, v = self.u / (1 - self.b1 ** (t + 1)), self.v / (1 - self.b2 ** (t + 1))
    return self.lr * (u / (np.sqrt(v) + 1e-8) + DECAY * x)


class Muon:
  def __init__(self, lr, beta=0.9):
    self.lr, self.beta, self.m = lr, beta, 0

  def __call__(self, x, g, t):
    b = self.beta
    self.m = b * self.m + (1 - b) * g
    y = b * self.m / (1 - b ** (t + 2)) + (1 - b) * g / (1 - b ** (t + 1))
    u, s, vt = np.linalg.svd(y / norm(y))
    for _ in range(5):
      s = 3.4445 * s - 4.775 * s**3 + 2.0315 * s**5
    return self.lr * ((u * s[..., None, :]) @ vt + DECAY * x)


class Nesterov:
  def __init__(self, outer_lr, outer_momentum=0):
    self.lr, self.mu, self.b = outer_lr, outer_momentum, 0

  def __call__(self, g):
    self.b = self.mu * self.b + g
    return self.lr * (g + self.mu * self.b)


def local_steps(inner, x, first, count=H):
  for t in range(first, first + count):
    x = x - rate(t) * inner(x, clip(x - TARGETS[t]), t)
  return x


def rounds(inner, outer, merge=lambda x: x.mean(0)):
  theta = START
  for t in range(0, STEPS, H):
    theta = theta - outer(merge(theta - local_steps(inner, copies(theta), t)))
  return theta


def largest(x, count):
  return abs(x) >= np.sort(abs(x), axis=None)[-count]


def diloco(lr, **outer):
  return rounds(Adam(lr), Nesterov(**outer))


def local_adamw(**adam):
  return rounds(Adam(**adam), Nesterov(1))


def parallel(inner):
  x = START
  for t in range(STEPS):
    x = x - rate(t) * inner(x, clip(x - TARGETS[t].mean(0)), t)
  return x


def parallel_adamw(**adam):
  return parallel(Adam(**adam))


def parallel_muon(lr, adam_lr, momentum):
  return parallel(Muon(lr, momentum))


def muloco(lr, adam_lr, **outer):
  return rounds(Muon(lr), Nesterov(**outer))


def isoloco(lr, **outer):
  def merge(deltas):
    rotation, stretch = scipy.linalg.polar(deltas.mean(0))
    return np.trace(stretch) / SIDE * rotation

  return rounds(Adam(lr), Nesterov(**outer), merge)


def mean(sent, as_published):
  """Averages each value over its senders, or else over all islands."""
  senders = np.count_nonzero(sent, axis=0) if as_published else M
  return sent.sum(0) / np.maximum(1, senders)


def sparseloco(lr, outer_lr, error_decay, as_published):
  errors = copies(0 * START)

  def merge(deltas):
    errors[:] = error_decay * errors + deltas
    sent = np.zeros_like(errors)
    for e, s in zip(errors, sent, strict=True):
      kept = largest(e, 128 * e.size // 4096)
      x = e[kept]
      bins = np.clip(np.round((x - x.mean()) / (1.5 * x.std()) + 2), 0, 3)
      s[kept] = [x[bins == k].mean() for k in bins]
    errors[:] -= sent
    return mean(sent, as_published)

  return rounds(Adam(lr), Nesterov(outer_lr), merge)


def demo(lr, error_decay, weight_decay, as_published):
  theta, errors = np.float64(START), 0
  for t in range(STEPS):
    errors = error_decay * errors + lr * rate(t) * clip(theta - TARGETS[t])
    spectra = [scipy.fft.dctn(e, norm='ortho') for e in errors]
    sent = np.array([x * largest(x, 32) for x in spectra])
    errors -= scipy.fft.idctn(sent, axes=(1, 2), norm='ortho')
    merged = scipy.fft.idctn(mean(sent, as_published), norm='ortho')
    theta -= lr * rate(t) * (np.sign(merged) + weight_decay * theta)
  return theta


def eager(lr, **outer):
  adam, own, shared = Adam(lr), Nesterov(**outer), Nesterov(**outer)
  theta, start, x, old = START, copies(START), copies(START), copies(0 * START)
  for t in range(0, STEPS, H):
    fresh = x - local_steps(adam, x, t)
    start = start - own(old.mean(0) + (fresh - old) / M)
    x, old = start if t else x - fresh, fresh
    theta = theta - shared(fresh.mean(0))
  return theta


def elastic(outer_lr, **adam):
  inner, theta, x = Adam(**adam), START, copies(START)
  for t in range(0, STEPS, H):
    x = local_steps(inner, x, t)
    force = outer_lr / M * (x - theta)
    x, theta = x - force, theta + force.sum(0)
  return theta


def des_loc(**adam):
  inner, theta = Adam(**adam), START
  for t in range(0, STEPS, H):
    theta = local_steps(inner, copies(theta), t).mean(0)
    if (t + H) % (3 * H) == 0:
      inner.u = inner.u.mean(0)
    if (t + H) % (6 * H) == 0:
      inner.v = inner.v.mean(0)
  return theta


def scaffold(outer_lr, **adam):
  inner, seen = Adam(**adam), []

  def corrected(x, g, t):
    seen.append(g)
    end = t - t % H
    c = np.mean(seen[end - H : end], axis=0) if end else 0 * g
    return inner(x, g + c.mean(0) - c, t)

  return rounds(corrected, Nesterov(outer_lr))


def qsr(**adam):
  inner, theta, t = Adam(**adam), START, 0
  while t < STEPS:
    count = min(STEPS - t, int(H / 2 / rate(max(t, H)) ** 2))
    theta, t = local_steps(inner, copies(theta), t, count).mean(0), t + count
  return theta


def splus(lr, adam_lr, **outer):
  m = left = right = 0
  a = b = copies(np.eye(SIDE))

  def inner(x, g, t):
    nonlocal m, left, right, a, b
    m = 0.9 * m + 0.1 * g
    left, right = (
      0.999 * left + 0.001 * g @ g.mT,
      0.999 * right + 0.001 * g.mT @ g,
    )
    rotated = a.mT @ m @ b
    assert abs(rotated).min() > 3e-6, (
      'float32 rounding could flip a sign, so choose other inputs'
    )
    direction = a @ np.sign(rotated) @ b.mT
    if t == 0 or (t + 1) % REFRESH_EVERY == 0:
      a, b = np.linalg.eigh(left)[1], np.linalg.eigh(right)[1]
    return lr / SIDE * (direction + DECAY * x)

  return rounds(inner, Nesterov(**outer))
