"""Each kind of trace gives the right pool, or an error with its line."""

import math

import pytest

from diloco_jax.chaos import real
from diloco_jax.chaos import trace
from diloco_jax.chaos import trace_file
from diloco_jax.errors import UserError
from tests.traces import generated

PLAIN = 'seconds,event,machine\n60,add,a\n120,add,b\n180,remove,a\n240,add,c\n'
STAYS = ((0, 120, 0), (60, math.inf, 1), (180, math.inf, 0))


@pytest.fixture
def load(tmp_path):
  def loaded(text, *args, encoding='utf-8'):
    (tmp_path / 'trace.txt').write_bytes(text.encode(encoding))
    return trace.load(str(tmp_path / 'trace.txt'), *args)

  return loaded


def live(stays, time):
  return [x.island for x in stays if x.begin <= time < x.end]


@pytest.mark.parametrize(
  'text',
  [
    PLAIN,
    PLAIN.replace('\n', ',hours,date,x;y\n'),
    PLAIN.replace(',', ';').replace('\n', '\r\n').upper(),
    PLAIN.replace(',', '\t').replace('\n', '\r'),
    'Our pool\n\n' + PLAIN + ',,\n# The end, "for now\n',
    '0,add,a\n60000,add,b\n120000,remove,a\n180000,add,c',
    '# time,event,node\n0,add,a\n60000,add,b\n120000,remove,a\n180000,add,c',
    '# Our pool\n# ' + PLAIN,
    '# hours,event,machine\n' + PLAIN,
    '[1] Our pool\n#####,,\n#TODO!\n#NOTE, this is a comment\n' + PLAIN,
    PLAIN + '#300,add,d\n# 400,add,e\n',
    'node,zone,Time (min),event\nc,x,4,add\na,x,3,remove\na,x,1,add\nb,x,2,add',
    PLAIN.replace(',', ';').replace('0;', '0,5;'),
    (
      '2025-01-01T00:00Z,add,a\n2025-01-01T01:01+01:00,add,b\n'
      '2025-01-01T00:02Z,remove,a\n2025-01-01T00:03Z,add,c'
    ),
  ],
)
@pytest.mark.parametrize(
  'encoding', ['utf-8', 'utf-8-sig', 'utf-16', 'utf-16-le']
)
def test_variants_read_alike(load, text, encoding):
  assert load(text, encoding=encoding) == STAYS


@pytest.mark.parametrize('limit', [0, 2])
@pytest.mark.parametrize('seed', range(10))
def test_the_islands_follow_an_independent_count(tmp_path, seed, limit):
  events = generated.events(seed)
  sizes = [generated.size(events, t) for t in range(130)]
  files = (events,), (enumerate(sizes), 'seconds,count')
  for file in files:
    stays = trace.load(generated.write(tmp_path, *file), 4.0, limit)
    for time, size in enumerate(sizes):
      found = live(stays, time / 4)
      assert len(found) == len(set(found)) == min(size, limit or size)
    names = len({x[2] for x in events}) if len(file) == 1 else max(sizes)
    assert max(x.island for x in stays) < (limit or names)


def test_counts_with_dates(load):
  stays = load('2021-12-11, 23:59:00, 3\n2021-12-12, 00:01:00, 1\n')
  assert [len(live(stays, t)) for t in (0, 119, 120, 1e9)] == [3, 3, 1, 1]


@pytest.mark.parametrize(
  'text',
  [
    'seconds,count\n0,1\n0,3\n86400,0\n86400,1',
    ',seconds,count\n0,0,1\n1,0,3\n2,86400,1',
    '# seconds,count\n0.0e+00,3.000000e+00\n8.64e+04,1E+00',
    '{"metadata": {"gap_seconds": 43200}, "data": [3, 3, 1]}',
    'time,count\n14.03.2026 09:00:00,3\n15.03.2026 09:00:00,1',
    'time;count\n01.03.2026 09:00;3\n02.03.2026 09:00;1',
    'time,count\n3/12/2026 9:00:00 PM,3\n3/13/2026 21:00,1',
    'time,count\n3/14/26 12:00 AM,3\n3/15/26,1',
    'time,count\n12/03/2026 09:00,3\n13/03/2026 09:00,1',
    'time,count\n14 Mar 2026 09:00:00,3\n15-Mar-26 09:00:00,1',
    'time,count\n"Mar 14, 2026 9:00",3\n2026-03-15 9:00:00,1',
  ],
)
def test_counts_as_tools_save_them(load, text):
  assert load(text) == load('days,count\n0,3\n1,1')


def test_faults_may_overlap_or_take_no_time(load):
  text = (
    'day,event,node,class\n1,fault_start,a,GPU\n2,fault_start,a,Fan\n'
    '3,fault_end,a,GPU\n4,fault_end,a,Fan\n5,fault_end,b,\n5,fault_start,b,\n'
  )
  assert load(text, 86400) == ((0, 4, 0), (3, math.inf, 1), (4, math.inf, 0))


@pytest.mark.parametrize(
  ('text', 'message'),
  [
    ('', 'an empty file'),
    ('seconds,count\n0,0', 'no machine'),
    ('time,count\n0,4', 'line 2.*a unit'),
    ('0,add,a\n0.5,add,b', 'line 2.*a unit'),
    ('seconds,zone,count\n0,a,4\n0,b,1', 'line 3.*a second count'),
    ('seconds,event,count\n0,add,4\n9,remove,1', 'line 1.*the header'),
    ('0,4\n5,3', 'line 1.*a unit'),
    ('1735689600,add,a', 'line 1.*a unit'),
    ('seconds,count\n0,4\n9,-1', 'line 3.*whole number'),
    ('seconds,count\n0,4\n1,200,3', 'line 3.*2 columns'),
    ('seconds,count\n0,4\n9,3\n5,2', 'line 4.*out of order'),
    ('date,count\n01/02/2025,4\n01/03/2025,4', 'either order'),
    ('date,count\n1/13/2025,4\n1/14/2025,4\n15/1/2025,4', 'line 4.*one time'),
    ('date,count\n26/03/14,4\n26/03/15,4', 'either order'),
    (
      'seconds,zone,count\n0,1,4\n0,2,1\n9,1,4\n9,2,1',
      'line 3.*a second count',
    ),
    (PLAIN + '#REF!,add,d', "line 6.*spreadsheet's error"),
    (PLAIN + '#WERT!,add,d', "line 6.*spreadsheet's error"),
    (PLAIN + '######,add,d', "line 6.*spreadsheet's error"),
    ('{"times": [0, 1]}', 'JSON in another format.*seconds,count'),
    ('{"t": 0}\n{"t": 1}', 'JSON in another format'),
    ('{"metadata": {"gap_seconds": 9}, "data": [1.5]}', 'JSON in another'),
    ('2025-01-01T00:00Z,4\n2025-01-02,3', 'line 2.*time zone'),
    (PLAIN + 'nan,add,d', 'line 6.*one time'),
    (PLAIN + '300,add', 'line 6.*3 columns'),
    (PLAIN + '300,add,b', 'line 6.*added twice'),
    (PLAIN + '300,remove,a', 'line 6.*not in the pool'),
    (PLAIN + '300,reboot,a', 'line 6.*one of add'),
    (PLAIN + '300,fault_start,b', 'line 6.*either'),
    ('days,event,node\n1,fault_end,a', 'line 2.*none is open'),
    ('seconds,count\n0,999999999', 'a very long trace'),
    pytest.param('0,1\n' * (trace_file.LINES_MAX + 1), 'very large', id='long'),
  ],
)
def test_an_ambiguous_file_is_refused(load, text, message):
  with pytest.raises(UserError, match=message):
    load(text)


@pytest.mark.parametrize('name', ['plan', 'plan.txt', 'plan.csv'])
def test_a_plan_in_python_may_have_any_name(tmp_path, name):
  (tmp_path / name).write_text(
    'from diloco_jax.chaos import real\n'
    'get_plan = lambda islands, seed: real.RunPlan(())\n'
  )
  assert real.load(str(tmp_path / name), 2, 0) == real.RunPlan(())


@pytest.mark.parametrize(
  ('text', 'is_trace'),
  [
    ('time(s),event,machine,job\n0,add,a,budget_planning', True),
    ('exec(open("other.py").read())', False),
    ('def getplan(islands, seed): pass', False),
  ],
)
def test_a_trace_is_told_from_code(tmp_path, text, is_trace):
  (tmp_path / 'file').write_text(text)
  assert trace_file.is_trace(str(tmp_path / 'file')) == is_trace
