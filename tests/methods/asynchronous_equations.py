"""These are six published server rules, written in float64 NumPy.

They share no code with the gallery. Each rule's `step` takes the global model
and a list of `Sent`, and returns the new global model. A delta is an island's
anchor minus its parameters, and its staleness is the number of calls of `step`
that have finished since that anchor.

FedNova and FedStale treat the list as one round. The other rules treat it as
consecutive arrivals, each with its given staleness.
"""

import collections

import numpy as np

Sent = collections.namedtuple(
  'Sent', 'island delta anchor staleness steps tokens'
)


def _float64(x):
  return np.array(x, dtype=np.float64)


class FedAsync:
  """FedAsync (arXiv:1903.03934) mixes an island's parameters into the model."""

  def __init__(self, islands, *, mixing, power):
    self.mixing, self.power = mixing, power

  def step(self, theta, sent):
    theta = _float64(theta)
    for one in sent:
      share = self.mixing / (1 + float(one.staleness)) ** self.power
      parameters = _float64(one.anchor) - _float64(one.delta)
      theta = (1 - share) * theta + share * parameters
    return theta


class FedBuff:
  """FedBuff (arXiv:2106.06639) applies the mean of each full buffer.

  A delta is discounted by the number of times that the model has been updated
  since its anchor, which includes updates made earlier in the same call.
  """

  def __init__(self, islands, *, outer_lr, buffer):
    self.lr, self.size = outer_lr, buffer
    self.waiting = []
    self.calls = 0
    self.updated_in = []  # This holds the index of the call of each update.

  def step(self, theta, sent):
    theta = _float64(theta)
    for one in sent:
      first_missed = self.calls - int(one.staleness)
      missed = sum(call >= first_missed for call in self.updated_in)
      self.waiting.append(_float64(one.delta) / np.sqrt(1 + missed))
      if len(self.waiting) == self.size:
        theta = theta - self.lr * np.mean(self.waiting, axis=0)
        self.waiting = []
        self.updated_in.append(self.calls)
    self.calls += 1
    return theta


class DelayedNesterov:
  """Delayed Nesterov (arXiv:2401.09135) uses momentum at every Nth arrival.

  N is the number of islands. The paper's c is zero, so the other arrivals take
  plain gradient steps.
  """

  def __init__(self, islands, *, outer_lr, outer_momentum):
    self.n, self.lr, self.mu = islands, outer_lr, outer_momentum
    self.recent = []
    self.momentum = 0.0

  def step(self, theta, sent):
    theta = _float64(theta)
    for one in sent:
      delta = _float64(one.delta)
      theta = theta - self.lr * delta / self.n
      self.recent.append(delta)
      if len(self.recent) == self.n:
        self.momentum = self.mu * self.momentum + np.mean(self.recent, axis=0)
        theta = theta - self.lr * self.mu * self.momentum
        self.recent = []
    return theta


class CGAD:
  """CGAD (arXiv:2605.09126) scales Adam's input and its step by one gate.

  A delta at or beyond the cutoff changes nothing, not even Adam's count.
  """

  B1, B2, EPS = 0.9, 0.95, 1e-8

  def __init__(self, islands, *, outer_lr, decay, cutoff):
    self.lr, self.decay, self.cutoff = outer_lr, decay, cutoff
    self.count, self.first, self.second = 0, 0.0, 0.0

  def step(self, theta, sent):
    theta = _float64(theta)
    for one in sent:
      tau = float(one.staleness)
      if tau >= self.cutoff:
        continue
      cosine = (1 + np.cos(np.pi * tau / self.cutoff)) / 2
      gate = cosine * np.exp(-self.decay * tau)
      gated = gate * _float64(one.delta)
      self.count += 1
      self.first = self.B1 * self.first + (1 - self.B1) * gated
      self.second = self.B2 * self.second + (1 - self.B2) * gated**2
      first = self.first / (1 - self.B1**self.count)
      second = self.second / (1 - self.B2**self.count)
      theta = theta - self.lr * gate * first / (np.sqrt(second) + self.EPS)
    return theta


class FedNova:
  """FedNova (arXiv:2007.07481) averages the islands' progress per step.

  This form assumes plain inner SGD. A contributor's share of the data is
  proportional to its tokens per step.
  """

  def __init__(self, islands, *, outer_lr):
    self.lr = outer_lr

  def step(self, theta, sent):
    batches = [float(one.tokens) / float(one.steps) for one in sent]
    mean_steps, per_step = 0.0, 0.0
    for one, batch in zip(sent, batches, strict=True):
      share = batch / sum(batches)
      mean_steps += share * float(one.steps)
      per_step += share * _float64(one.delta) / float(one.steps)
    return _float64(theta) - self.lr * mean_steps * per_step


class FedStale:
  """FedStale (arXiv:2405.04171) reuses the last delta of every island.

  The population is the number of islands seen so far, but at least `islands`.
  An island's chance of taking part is estimated as the fraction of calls that
  included it, from its first call to the present one, counting both.
  """

  def __init__(self, islands, *, outer_lr, beta):
    self.islands, self.lr, self.beta = islands, outer_lr, beta
    self.calls = 0
    self.attended = collections.defaultdict(list)
    self.last = {}

  def step(self, theta, sent):
    fresh = {one.island: _float64(one.delta) for one in sent}
    total = self.beta * sum(self.last.values())
    for island, delta in fresh.items():
      attended = self.attended[island]
      attended.append(self.calls)
      chance = len(attended) / (self.calls - attended[0] + 1)
      total = total + (delta - self.beta * self.last.get(island, 0.0)) / chance
    self.last.update(fresh)
    self.calls += 1
    population = max(self.islands, len(self.last))
    return _float64(theta) - self.lr * total / population


RULES = {
  'fedasync': FedAsync,
  'fedbuff': FedBuff,
  'delayed_nesterov': DelayedNesterov,
  'cgad': CGAD,
  'fednova': FedNova,
  'fedstale': FedStale,
}
