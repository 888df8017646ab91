"""Knows which local folders this process is uploading to a bucket."""

from collections.abc import Callable
import pathlib
from typing import NamedTuple


class Mirror(NamedTuple):
  """The upload of one staging folder."""

  url: str  # That of the run.
  wake: Callable[[], None]  # Starts the next upload.


active: dict[pathlib.Path, Mirror] = {}  # By staging folder.


def upload_soon(folder: pathlib.Path) -> None:
  """Starts the next upload now, if `folder` is the staging folder of a URL."""
  if mirror := active.get(folder):
    mirror.wake()


def url_behind(folder: pathlib.Path) -> str | None:
  """Returns the URL of the run that is staged in `folder`, if there is one."""
  mirror = active.get(folder)
  return mirror.url if mirror else None
