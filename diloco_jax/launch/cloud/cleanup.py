"""Deletes what the launcher created, and says what is still billed."""

from collections.abc import Sequence
import concurrent.futures
import shlex
import types

from diloco_jax import errors
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import options as options_lib
from diloco_jax.launch.cloud.failures import say


def command(options: types.SimpleNamespace, what: str) -> str:
  """Returns the launcher's own command line for --delete=`what`."""
  flags = (f'--{x}={getattr(options, x)}' for x in ('project', 'zone', 'name'))
  return f'{options_lib.PROGRAM} {shlex.join([*flags, f"--delete={what}"])}'


def delete(project: gcloud.Project, found: Sequence[gcloud.Resource]) -> None:
  """Deletes resources in parallel. Raises UserError after trying them all."""
  with concurrent.futures.ThreadPoolExecutor(len(found) or 1) as pool:
    deletions = [pool.submit(project.delete, x) for x in found]
  errors.check_all(x.result for x in deletions)


def delete_run(options: types.SimpleNamespace, shell: gcloud.Shell) -> None:
  """Carries out --delete. A dry run only lists the resources."""
  project = gcloud.Project(options, shell)
  found: list[gcloud.Resource] = []
  for zone in project.zones:
    found += project.slices(zone)
    if options.delete == 'all':
      found += project.all(gcloud.INSTANCE, zone)
      name = f'{options.name}-syncer'
      if not any((x.name, x.zone) == (name, zone) for x in found):
        found += filter(None, [project.find(gcloud.INSTANCE, zone, name)])
  for x in found:
    if not x.is_ours and x.name.rpartition('-')[0] == options.name:
      line = project.deletion(x.kind, x.zone, x.name)
      say(f"{x.name} lacks this run's label and is kept. To delete it: {line}")
  found = [x for x in found if x.is_ours]
  if options.dry_run:
    for x in found:
      print(project.deletion(x.kind, x.zone, x.name))  # noqa: T201
    return
  delete(project, found)
  names = ', '.join(x.name for x in found) or 'nothing'
  say(f'Deleted {names} in {", ".join(project.zones)}.')


def release_slices(
  options: types.SimpleNamespace, project: gcloud.Project
) -> None:
  """Cancels waiting requests, deletes slices if asked, and reports the rest."""
  try:
    found = project.own_slices()
    # A request that stayed in the queue would be granted and billed later.
    unused = [
      x
      for x in found
      if options.auto_delete or x.state in ('ACCEPTED', 'WAITING_FOR_RESOURCES')
    ]
    delete(project, unused)
    left = ', '.join(x.name for x in found if x not in unused)
  except errors.UserError as e:
    say(str(e))
    left = 'any slices that are left'
  if left:
    say(f'STILL BILLED: {left}. To delete:\n  {command(options, "slices")}')
