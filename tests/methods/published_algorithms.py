"""Algorithms 1 and 2 of Decoupled DiLoCo (arXiv 2604.21428), in float64 NumPy.

This module shares no code with the library. It follows the paper, with the departures
that the method's docstring declares. A comment that begins with "Observed" marks a
detail that was inferred from a run, because neither they nor the manual state it.

`train` and `opening_times` take a schedule, which is a list of events in the order of
time. It says when things happen, and contains no parameters, counters or weights. A
learner is named by its island and its incarnation.
"""

import collections
import math

import numpy as np


def _event(name, fields=''):
  return collections.namedtuple(name, f'time {fields}')


# These events happen on a learner.
Step = _event('Step', 'learner')  # It finishes an inner step.
Adopt = _event('Adopt', 'learner')  # It is between two steps.
Receive = _event('Receive', 'learner fragment version')
Capture = _event('Capture', 'learner fragment number')
Inherit = _event('Inherit', 'learner donor step')  # It gets an optimizer state.
# The global step was `value` after the learner's `step`, and rises by `rate` per step.
Progress = _event('Progress', 'learner step value rate')

# These events happen on the syncer.
Merge = _event('Merge', 'fragment captures')  # Each is a learner and a number.
Join = _event('Join', 'learner')
Report = _event('Report', 'learner step')
Lapse = _event('Lapse', 'learner')

Contribution = collections.namedtuple('Contribution', 'delta steps tokens')
Moments = collections.namedtuple('Moments', 'count first second')


def balanced_fragments(params, count):
  """Puts each tensor, from the largest down, into the smallest fragment so far."""
  fragments = [[] for _ in range(count)]
  for name in sorted(params, key=lambda x: -params[x].size):
    min(fragments, key=lambda x: sum(params[k].size for k in x)).append(name)
  return fragments


class ClippedAdamW:
  """AdamW on gradients of at most unit norm, with a warm-up and a linear decay."""

  B1, B2, EPSILON, WEIGHT_DECAY = 0.8, 0.99, 1e-8, 0.04

  def __init__(self, lr, steps, period):
    self.lr, self.steps, self.period = lr, steps, period

  def rate(self, global_step):
    warmup = min(1, (global_step + 1) / self.period)
    decay = (self.steps - global_step) / (self.steps - self.steps // 5)
    return self.lr * warmup * np.clip(decay, 0, 1)

  def init(self, params):
    return Moments(0, dict.fromkeys(params, 0.0), dict.fromkeys(params, 0.0))

  def step(self, params, grads, moments, global_step):
    """Returns the new parameters and moments."""
    norm = math.sqrt(sum(np.sum(x**2) for x in grads.values()))
    count, first, second, new = moments.count + 1, {}, {}, {}
    for name, value in params.items():
      grad = grads[name] / max(1, norm)
      first[name] = self.B1 * moments.first[name] + (1 - self.B1) * grad
      second[name] = self.B2 * moments.second[name] + (1 - self.B2) * grad**2
      mean = first[name] / (1 - self.B1**count)
      size = np.sqrt(second[name] / (1 - self.B2**count)) + self.EPSILON
      update = mean / size + self.WEIGHT_DECAY * value
      new[name] = value - self.rate(global_step) * update
    return new, Moments(count, first, second)


class Learner:
  """Algorithm 1. A learner has no parameters until it adopts the global ones."""

  def __init__(self, gradient, batch, inner, moments):
    self.gradient, self.batch, self.inner = gradient, batch, inner
    self.params, self.anchors, self.arrived = {}, {}, {}
    self.steps, self.tokens = {}, {}  # They count since a fragment's adoption.
    self.moments = [moments]  # The entry k is the state after k steps.
    self.progress, self.global_step = None, 0

  def step(self):
    self.params, moments = self.inner.step(
      self.params,
      self.gradient(self.params),
      self.moments[-1],
      self.global_step,
    )
    self.moments.append(moments)
    for fragment in self.steps:
      self.steps[fragment] += 1
      self.tokens[fragment] += self.batch

  def adopt(self):
    """Overwrites the fragments that have arrived, and takes the global step."""
    for fragment, values in self.arrived.items():
      self.params |= values
      self.anchors[fragment] = values
      self.steps[fragment] = self.tokens[fragment] = 0
    self.arrived = {}
    since = len(self.moments) - 1 - self.progress.step
    estimate = self.progress.value + self.progress.rate * since
    # The global step never goes back. Observed: its estimate is rounded up.
    self.global_step = max(self.global_step, math.ceil(estimate - 1e-6))

  def capture(self, fragment):
    # Departure: the difference is from the value that this learner last received.
    delta = {k: x - self.params[k] for k, x in self.anchors[fragment].items()}
    return Contribution(delta, self.steps[fragment], self.tokens[fragment])


def direction(x):
  return x / (np.linalg.norm(x) or 1)


def radial_directional_average(deltas, weights):
  radius = np.average([np.linalg.norm(x) for x in deltas], 0, weights)
  mean = np.average([direction(x) for x in deltas], 0, weights)
  return radius * direction(mean)


class Syncer:
  """Steps 3 to 5 of Algorithm 2. `opening_times` says when a round begins."""

  def __init__(self, params, fragments, lr, momentum):
    self.lr, self.momentum = lr, momentum
    self.versions = [[{k: np.float64(params[k]) for k in x}] for x in fragments]
    self.buffers = dict.fromkeys(params, 0.0)

  @property
  def params(self):
    return {k: x for values in self.versions for k, x in values[-1].items()}

  def merge(self, fragment, contributions):
    weights = [x.tokens * (x.tokens / x.steps) for x in contributions]
    new = {}
    for name, value in self.versions[fragment][-1].items():
      deltas = [x.delta[name] for x in contributions]
      if 'embed' in name:
        delta = np.average(deltas, 0, weights)
      else:
        delta = radial_directional_average(deltas, weights)
      self.buffers[name] = self.momentum * self.buffers[name] + delta
      new[name] = value - self.lr * (delta + self.momentum * self.buffers[name])
    self.versions[fragment].append(new)


def train(schedule, syncer, inner, gradients, batches):
  """Returns the final global parameters.

  Args:
    schedule: The events on the learners, and the merges.
    syncer: A new `Syncer`.
    inner: The inner optimizer.
    gradients: For each island, the function from parameters to their gradients.
    batches: For each island, the tokens of one step.
  """
  learners, captures = {}, {}

  def learner(name):
    if name not in learners:
      island, moments = name[0], inner.init(syncer.params)
      learners[name] = Learner(
        gradients[island], batches[island], inner, moments
      )
    return learners[name]

  for event in schedule:
    match event:
      case Step(_, name):
        learner(name).step()
      case Adopt(_, name):
        learner(name).adopt()
      case Receive(_, name, fragment, version):
        learner(name).arrived[fragment] = syncer.versions[fragment][version]
      case Capture(_, name, fragment, number):
        captures[name, number] = learner(name).capture(fragment)
      case Inherit(_, name, donor, step):
        learner(name).moments = [learners[donor].moments[step]]
      case Progress(_, name):
        learner(name).progress = event
      case Merge(_, fragment, chosen):
        syncer.merge(fragment, [captures.pop(x) for x in chosen])
  return syncer.params


def opening_times(schedule, stride):
  """Returns when the rounds open with a quorum of one and `stride` = H / P.

  Each reported step earns its learner a credit. A round opens as soon as a learner has
  `stride` credits, and costs every live learner that many. The limit of τ rounds in
  flight is left out, so it must not delay a round of the schedule.
  """
  credits, steps, times = {}, {}, []
  for event in schedule:
    match event:
      case Join(_, name):
        credits[name] = steps[name] = 0
      case Lapse(_, name):
        del credits[name]
      case Report(time, name, step) if name in credits:
        credits[name] += step - steps[name]
        steps[name] = step
        if credits[name] >= stride:
          times.append(time)
          # Observed: a learner owes at most two rounds. If the fastest one crashes,
          # the next round thus waits for up to 3 * stride steps of a slower one.
          credits = {
            k: max(x - stride, -2 * stride) for k, x in credits.items()
          }
  return times
