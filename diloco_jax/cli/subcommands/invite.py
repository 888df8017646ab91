"""`invite`: issues, lists and revokes invitations, also while a run trains."""

from collections.abc import Sequence
import pathlib
import secrets
import shlex
import time

from absl import flags

from diloco_jax.bucket import staging
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.launch import skypilot
from diloco_jax.protocol import parts
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import invitations
from diloco_jax.runs.directory import shared_corpus
from diloco_jax.sites import advertising
from diloco_jax.sites import restoring
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import participants
from diloco_jax.telemetry.participants import Participant

NAME_MAX = 64


def _advertised(workdir: pathlib.Path) -> dict[str, str]:
  found = advertising.recorded(workdir)
  if found.keys() != {'address', 'certificate', 'server_name'}:
    got = 'no run with an advertised address'
    fix = 'start its syncer on this machine with --advertise=HOST:PORT first'
    raise UserError([Problem(f'--workdir={workdir}', got, '', fix)])
  return found


def _may_be_restored(workdir: pathlib.Path) -> bool:
  return restoring.rollbacks(workdir) + staging.rollbacks(workdir) > 0


def _next_serial(known: list[Participant]) -> int:
  return max([time.time_ns() // 10**6, *(x.serial + 1 for x in known)])


def _free_island(
  workdir: pathlib.Path, run: RunConfig, known: list[Participant]
) -> int:
  """Prefers a vacant part, and then an island that nobody has had.

  It spares the islands that have joined with the token.
  """
  count = run.lanes + run.sync.spare_islands
  rows = jsonl.last_rows(RunDir(workdir).syncer_metrics)
  used = {x.island for x in known}
  taken = {k for row in rows for k in row.get('members', ())} - used
  taken |= {x.island for x in known if not x.revoked}
  used |= RunDir(workdir).island_metrics().keys()
  present = taken - {k for row in rows for k in row.get('lost', ())}
  if free := set(range(count)) - taken:
    unused = sorted(free - used)
    if len(unused) > advertising.ROOM // 2 and _may_be_restored(workdir):
      # Invitations that this copy has forgotten hold the lowest free indices.
      highest = unused[len(unused) // 2 :]
      return secrets.choice(parts.preferred(highest, present, run.filter_parts))
    choices = parts.preferred(free, present, run.filter_parts)
    return min(choices, key=lambda k: (k in used, k))
  got = f'a run whose {count} islands are all taken'
  fix = 'revoke one, or restart the syncer with a larger sync.islands_max'
  raise UserError([Problem(f'--workdir={workdir}', got, '', fix)])


def issue(
  workdir: pathlib.Path,
  name: str,
  out: pathlib.Path,
  *,
  shares_data: bool = False,
  job: pathlib.Path | None = None,
) -> str:
  """Writes an invitation, and returns how to use it. Raises UserError."""
  if not name.isprintable() or not name.strip() or len(name) > NAME_MAX:
    expected = f'1 to {NAME_MAX} printable characters'
    raise UserError([Problem('--name', repr(name[:100]), expected, '')])
  public, run = _advertised(workdir), serialization.load(workdir)
  corpora = shared_corpus.grant(run, workdir) if shares_data else ''
  if job is not None:
    skypilot.check(run, job, shares_data=shares_data)
  token = discovery.read_token(RunDir(workdir).token)
  with invitations.editing(workdir) as known:
    if any(x.name == name and not x.revoked for x in known):
      got, fix = f'{name}, who is invited already', 'revoke that one first'
      raise UserError([Problem('--name', got, '', fix)])
    who = Participant(
      _free_island(workdir, run, known),
      _next_serial(known),
      name,
      corpora=corpora,
    )
    access = invitations.Access(
      credential=invitations.credential(token, who),
      run_id=checkpoints.run_id(token),
      island=who.island,
      name=name,
      **public,
    )
    try:
      invitations.write(out, access)
    except OSError as e:
      problem = Problem(f'--out={out}', str(e.strerror), 'a new file', '')
      raise UserError([problem]) from e
    known.append(who)
  if who.island < advertising.ROOM // 2 and _may_be_restored(workdir):
    logs.tell(
      logs.WARNING,
      'if this folder is an older copy, this replaces any invitation'
      f' for island {who.island} that it has forgotten',
    )
  if job is not None:
    how = skypilot.write(run, who.island, job, out)
    return f'{name} is island {who.island}. Choose its GPUs, and run\n  {how}'
  return f'{name} is island {who.island}. Send them {out} privately{_how(run, who, out)}'


def _how(run: RunConfig, who: Participant, out: pathlib.Path) -> str:
  """Returns the rest of that sentence, and the participant's command."""
  if run.task == tasks.CONNECT:
    call = f'diloco_jax.connect(params=params, invite={out.name!r})'
    return f'; they run\n  island = {call}'
  code = user_code.flags(user_code.named(run, user_code.ISLAND_SETTINGS))
  words = [shlex.quote(f'--invite={out.name}'), '--workdir=island', *code]
  needs = ''
  if not extensions.is_path(run.task) and not who.corpora:
    if not run.data_source:
      words.append('--config.data.path=THEIR_DATA')
    elif ':' not in run.data_source:
      needs = (
        f', with a copy of {run.data_source} (or invite with --share_data)'
      )
  return f'{needs}; they run\n  diloco-jax island {" ".join(words)}'


def listing(workdir: pathlib.Path) -> str:
  """Returns one line for each invitation. Raises UserError."""
  _advertised(workdir)
  lines = [
    f'island {"?" if x.island < 0 else x.island}\t{"revoked" if x.revoked else "valid"}\t{x.name}'
    + '\twith the data' * bool(x.corpora)
    for x in participants.read(workdir)
  ]
  return '\n'.join(lines) or 'nobody is invited'


def revoke(workdir: pathlib.Path, name: str) -> str:
  """Revokes an invitation, which ends its connections. Raises UserError."""
  _advertised(workdir)
  with invitations.editing(workdir) as known:
    is_known = any(x.name == name for x in known)
    if all(x.name != name or x.revoked for x in known):
      known.append(Participant(-1, _next_serial(known), name))
    known[:] = [x._replace(revoked=x.revoked or x.name == name) for x in known]
  if not is_known:
    return (
      f'{name} is not in --list, so check the spelling; any invitation of'
      ' that name that a restore has forgotten is now revoked'
    )
  return f'revoked the invitation of {name}'


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  if (args.name is None) != (args.out is None):
    raise UserError([Problem('--name, --out', 'one of them', 'both', '')])
  if args.name is None and (args.share_data or args.skypilot):
    got = 'no new invitation'
    raise UserError([Problem('--share_data, --skypilot', got, '--name', '')])
  if args.name is not None:
    text = issue(
      args.workdir,
      args.name,
      args.out,
      shares_data=args.share_data,
      job=args.skypilot,
    )
  elif args.revoke is not None:
    text = revoke(args.workdir, args.revoke)
  else:
    text = listing(args.workdir)
  print(text)  # noqa: T201
  return 0
