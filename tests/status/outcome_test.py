"""What Prometheus sees of the start and the end of a command."""

import contextlib
import re
import signal
import socket
from unittest import mock
import urllib.request

import pytest

from diloco_jax.roles import process
from diloco_jax.status import serving
from diloco_jax.status.dashboard import Board
from diloco_jax.status.scrapes import Scrapes


def outcome_in(text):
  return int(re.search(r'^diloco_outcome.* (\d)\.0$', text, re.MULTILINE)[1])


@pytest.mark.parametrize(
  ('end', 'served', 'stored'),
  [
    (lambda: 0, 0, 0),
    (lambda: 1, 4, 4),
    (lambda: 1 / 0, 4, 4),
    (lambda: process.interrupt(signal.SIGINT, None), 2, 2),
    (lambda: process.interrupt(signal.SIGTERM, None), 1, 3),
    (lambda: 143, 1, 3),
  ],
)
def test_the_last_scrape_has_the_outcome(end, served, stored, tmp_path):
  with socket.create_server(('127.0.0.1', 0)) as free:
    port = free.getsockname()[1]
  run = mock.Mock(
    metrics=mock.Mock(status_port=port, status_address='127.0.0.1')
  )
  direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
  seen = []

  def scrape():
    with direct.open(f'http://127.0.0.1:{port}/metrics') as reply:
      seen.append(outcome_in(reply.read().decode()))

  def command():
    scrape()
    with serving.serving(run, tmp_path):
      scrape()
      return end()

  with (
    mock.patch.object(Scrapes, 'due_in_s', return_value=60),
    mock.patch.object(Scrapes, 'wait', side_effect=lambda _: scrape()),
    contextlib.suppress(KeyboardInterrupt, ZeroDivisionError),
  ):
    serving.monitored(run.metrics, tmp_path, command)
  assert seen[:2] == [1, 1] and seen[-1] == served
  assert outcome_in(Board(tmp_path).metrics()) == stored


@pytest.mark.parametrize(
  ('ages_s', 'wait_s'), [((), 0), ((3600,), 0), ((20, 5), 26), ((400, 100), 60)]
)
def test_only_an_expected_scrape_is_waited_for(ages_s, wait_s, tmp_path):
  scrapes = Scrapes(tmp_path)
  for age_s in ages_s:
    scrapes.answered(-age_s)
  with mock.patch('diloco_jax.status.scrapes.time', monotonic=lambda: 0):
    assert scrapes.due_in_s() == wait_s


def test_a_counter_does_not_fall_at_a_resume(tmp_path):
  first = Scrapes(tmp_path)
  assert [first.counter('a', x) for x in (5, 9, 8)] == [5, 9, 9]
  first.save()
  assert [Scrapes(tmp_path).counter('a', x) for x in (7, 10)] == [9, 10]


@pytest.mark.parametrize('hosts', ['aa', 'ab', 'abc'])
def test_every_redundant_server_is_waited_for(hosts, tmp_path):
  scrapes = Scrapes(tmp_path)
  for host in hosts:
    scrapes.answered(-1.0, host)
  waiting = list(hosts)

  def scrape(timeout_s):
    scrapes.answered(float('inf'), waiting.pop())

  with mock.patch.object(scrapes._changed, 'wait', scrape):
    scrapes.wait(60)
  assert not waiting
