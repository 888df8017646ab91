"""The copy of a run in a store, driven step by step against the emulators."""

import contextlib
import io
import json
import os
import pathlib
import shutil
import tarfile
import threading
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax.bucket import blocks
from diloco_jax.bucket import capture
from diloco_jax.bucket import manifest
from diloco_jax.bucket import ownership
from diloco_jax.bucket import reading
from diloco_jax.bucket import staging as staging_lib
from diloco_jax.bucket import tokens
from diloco_jax.bucket import writing
from diloco_jax.bucket.mirror import Mirror
from diloco_jax.bucket.staging import Staging
from diloco_jax.bucket.store import Store
from diloco_jax.bucket.store import StoreError
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import folders
from diloco_jax.host.fs import locations
from diloco_jax.runs.identity import starting_model
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from tests.data import object_store

TAPE = 'tape/island_0.jsonl'
FIRST, SECOND = 'checkpoints/syncer/1/a/x', 'checkpoints/syncer/2/a/x'


def write(folder, files):
  for name, data in files.items():
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).with_name('.new').write_bytes(data)
    (folder / name).with_name('.new').rename(folder / name)


def append(path, data):
  with path.open('ab') as file:
    file.write(data)


def contents(folder):
  files = {str(x.relative_to(folder)): x for x in folder.rglob('*')}
  return {
    name: x.read_bytes()
    for name, x in files.items()
    if x.is_file() and not name.startswith('run/')
  }


class BucketCase(parameterized.TestCase):
  SCHEME = 'gs'

  def setUp(self):
    super().setUp()
    self.emulator = self.enter_context(object_store.serve(self.SCHEME))
    self.url = f'{self.emulator.url}/runs/a'
    self.store = Store(self.url).below(locations.MAIN)
    self.disks = pathlib.Path(self.create_tempdir().full_path)
    self.told = self.enter_context(mock.patch.object(logs, 'tell'))
    os.environ[ownership.LEASE_VARIABLE] = '1'
    self.move_to('a')

  def move_to(self, machine):
    os.environ[locations.STAGING_VARIABLE] = str(self.disks / machine)

  def start(self, machine, part=locations.MAIN):
    """Takes over without waiting; its lock is gone, as after a crash."""
    self.move_to(machine)
    with (
      contextlib.closing(Staging(self.url, part)) as staging,
      mock.patch.object(staging, 'has_ended', return_value=True),
    ):
      mirror = Mirror(Store(self.url).below(part), staging)
      mirror.restore()
    return mirror

  def started_run(self):
    mirror = self.start('a')
    write(mirror.folder, {'config.json': b'{}', TAPE: b'1\n', FIRST: b'one'})
    mirror.upload()
    return mirror

  def stored(self, *want):
    self.move_to('reader')
    return contents(reading.local(self.url, *want))

  def said(self):
    return '\n'.join(x.args[1] for x in self.told.call_args_list)


class ArchiveTest(BucketCase):
  LOG = 'metrics/island_0.jsonl'
  MILESTONE = 'milestones/5/shard_0/x'

  def setUp(self):
    super().setUp()
    self.enter_context(mock.patch.object(blocks, '_END_BYTES', 400))
    self.lines = b''.join(b'{"t_s":%d}\n' % k for k in range(300))
    self.first = self.started_run()
    write(self.first.folder, {self.LOG: self.lines, self.MILESTONE: b'five'})
    self.first.upload()

  def test_what_was_not_downloaded_survives_restarts_and_long_appends(self):
    for machine in 'bbc':
      mirror = self.start(machine)
      self.assertStartsWith(contents(mirror.folder)[self.LOG], b'\0')
      self.assertNotIn(self.MILESTONE, contents(mirror.folder))
      append(mirror.folder / self.LOG, self.lines)
      mirror.upload()
      mirror.owner.sweep()
    self.assertEqual(self.stored()[self.LOG], 4 * self.lines)
    self.assertEqual(self.stored()[self.MILESTONE], b'five')
    tail = jsonl.LineTail(mirror.folder / self.LOG, offset=len(self.lines))
    with mock.patch.object(Store, 'read_all', side_effect=StoreError('down')):
      self.assertRaisesRegex(OSError, 'cannot be fetched.*down', tail.poll)
    self.assertEqual(b''.join(tail.poll()), 3 * self.lines)

  def test_a_local_log_that_is_deleted_or_replaced_stays_in_the_store(self):
    mirror = self.start('b')
    (mirror.folder / self.LOG).unlink()
    for new in ({}, {self.LOG: b'{}\n'}, {}):
      write(mirror.folder, new)
      mirror.upload()
      self.assertIn(self.lines, self.stored().values())

  def test_a_reader_downloads_only_new_lines(self):
    self.stored()
    self.stored(reading.CONFIG)
    append(self.first.folder / self.LOG, b'{}\n')
    self.first.upload()
    with mock.patch.object(blocks, 'verified', wraps=blocks.verified) as read:
      self.assertEqual(self.stored()[self.LOG], self.lines + b'{}\n')
    self.assertEqual(
      sum(y.size for x in read.call_args_list for y in x.args[1]), 3
    )


class MirrorTest(BucketCase):
  def test_another_machine_gets_the_files_of_the_run_and_no_others(self):
    self.enter_context(mock.patch.object(manifest, 'BLOCK_BYTES', 8192))
    mirror = self.start('a')
    files = {
      'config.json': b'{}',
      'logs/empty.log': b'',
      'model/d/0': bytes(range(256)) * 70,
      'model/.zarray': b'\r\n',
      FIRST: b'one',
    }
    write(mirror.folder, files)
    private = 'token', 'cache/x', 'modules/m.py', 'code.json', 'model.partial/x'
    write(mirror.folder, dict.fromkeys(private, b'private'))
    mirror.upload()
    other = self.start('b')
    self.assertEqual(contents(other.folder), files)
    self.assertIn('is lost', self.said())
    self.assertEqual(staging_lib.rollbacks(other.folder), 1)
    with mock.patch.object(Store, 'create') as create:
      other.upload()
    create.assert_not_called()

  def test_an_owner_that_uploaded_nothing_counts_as_a_rollback(self):
    append(self.started_run().folder / TAPE, b'2\n')
    self.assertEqual(staging_lib.rollbacks(self.start('a').folder), 0)
    self.assertEqual(staging_lib.rollbacks(self.start('b').folder), 1)
    back = self.start('a')  # Islands may have heard from the syncer on b.
    self.assertEqual(contents(back.folder)[TAPE], b'1\n2\n')
    self.assertEqual(staging_lib.rollbacks(back.folder), 2)

  def test_a_log_may_grow_lose_a_torn_line_and_be_replaced(self):
    self.enter_context(mock.patch.object(blocks, '_MERGED_BYTES', 400))
    mirror, sent = self.started_run(), 0
    for i in range(24):
      before = mirror.owner.head.entries[TAPE].blocks
      append(mirror.folder / TAPE, b'%99d\n' % i)
      mirror.upload()
      after = mirror.owner.head.entries[TAPE].blocks
      sent += sum(x.size for x in set(after) - set(before))
    self.assertLess(sent, 2 * 2400)  # Whole uploads would send 30,000 bytes.
    self.assertLess(len(after), 16)
    os.truncate(mirror.folder / TAPE, 2390)
    append(mirror.folder / TAPE, b'a longer new line\n')
    mirror.upload()
    self.assertEqual(self.stored(), contents(mirror.folder))
    longer = b'x' * 500 + (mirror.folder / TAPE).read_bytes()[500:] + b'\n'
    write(mirror.folder, {TAPE: longer})
    mirror.upload()
    self.assertEqual(self.stored()[TAPE], longer)

  def test_the_bucket_holds_only_what_is_still_needed(self):
    mirror = self.started_run()
    for number in range(2, 6):
      write(mirror.folder, {f'checkpoints/syncer/{number}/x': b'x'})
      folders.count_files(mirror.folder / f'checkpoints/syncer/{number}')
      deferred.delete(mirror.folder / f'checkpoints/syncer/{number - 1}')
      mirror.upload(is_last=number == 5)
      mirror.owner.sweep()
    self.assertCountEqual(
      self.store.names(manifest.BLOCKS), mirror.owner.head.block_names()
    )
    self.assertLen(manifest.numbers(self.store), 2)
    self.assertEqual(self.stored(), contents(mirror.folder))

  def test_an_upload_counts_only_with_its_manifest(self):
    mirror = self.started_run()
    complete = contents(mirror.folder)
    write(mirror.folder, {SECOND: b'two', TAPE: b'1\n2\n'})
    with mock.patch.object(Store, 'create', side_effect=StoreError):
      self.assertRaises(StoreError, mirror.upload)
    other = self.start('b')
    self.assertEqual(contents(other.folder), complete)
    other.owner.sweep()
    self.assertLen(self.store.names(manifest.BLOCKS), len(complete))

  def test_a_manifest_may_arrive_although_its_request_fails(self):
    mirror, create = self.started_run(), Store.create

    def unanswered(*args):
      create(*args)
      raise StoreError

    write(mirror.folder, {SECOND: b'two'})
    with mock.patch.object(Store, 'create', unanswered):
      self.assertRaises(StoreError, mirror.upload)
    mirror.owner.sweep()
    self.assertEqual(self.stored(), contents(mirror.folder))
    append(mirror.folder / TAPE, b'2\n')
    mirror.upload()
    self.assertEqual(self.stored(), contents(mirror.folder))

  def test_the_run_may_delete_a_checkpoint_during_its_upload(self):
    mirror, folder = self.started_run(), blocks.Uploader.folder
    write(mirror.folder, {SECOND: b'two'})
    captured = contents(mirror.folder)

    def late(*args):
      shutil.rmtree(mirror.folder / 'checkpoints')
      append(mirror.folder / TAPE, b'2\n')
      return folder(*args)

    with mock.patch.object(blocks.Uploader, 'folder', late):
      mirror.upload()
    self.assertEqual(self.stored(), captured)
    self.assertEmpty(list(mirror.folder.with_name('.uploading').iterdir()))

  def test_a_log_that_is_replaced_during_a_capture_has_its_segment(self):
    mirror, paths = self.started_run(), capture._paths
    pending = [{'tape/island_0.sealed/1': b'1\n', TAPE: b'next\n'}]

    def listed_before_the_change(root, folder=''):
      found = list(paths(root, folder))
      if pending and not folder:
        write(root, pending.pop())
      return found

    with mock.patch.object(capture, '_paths', listed_before_the_change):
      mirror.upload()
    self.assertEqual(self.stored(), contents(mirror.folder))

  def test_a_store_that_is_behind_gets_only_the_newest_checkpoint(self):
    mirror = self.started_run()
    write(mirror.folder, {SECOND: b'two', 'checkpoints/syncer/10/x': b'ten'})
    mirror.upload()
    expected = contents(mirror.folder)
    del expected[SECOND]
    self.assertEqual(self.stored(), expected)

  @parameterized.parameters(0, 3)
  def test_a_paused_owner_can_neither_publish_nor_delete(self, uploads):
    old, new = self.started_run(), self.start('b')
    for _ in range(uploads):  # They delete the number that `old` uses next.
      append(new.folder / TAPE, b'new\n')
      new.upload()
      new.owner.sweep()
    shutil.rmtree(old.folder / 'checkpoints')
    append(old.folder / TAPE, b'old\n')
    self.assertRaises(ownership.TakenOverError, old.renew)
    self.assertRaises(ownership.TakenOverError, old.upload)
    old.owner.sweep()
    self.assertEqual(self.stored(), contents(new.folder))
    new.upload(is_last=True)

  def test_of_two_simultaneous_claims_one_succeeds(self):
    head = self.started_run().owner.head
    one, other = (ownership.Owner(self.store, head) for _ in range(2))
    one.claim()
    self.assertRaisesRegex(UserError, 'another process', other.claim)

  def test_a_store_that_ignores_conditions_is_refused(self):
    def overwrite(store, name, data):
      store.write_all({name: data})
      return True

    with mock.patch.object(Store, 'create', overwrite):
      self.assertRaisesRegex(UserError, 'conditional', self.start, 'a')

  def test_only_a_lease_that_is_renewed_keeps_others_out(self):
    mirror = self.started_run()
    with (
      mock.patch.object(ownership, 'time') as clock,
      self.assertRaisesRegex(UserError, 'is writing'),
    ):
      clock.monotonic.return_value = 0
      clock.sleep.side_effect = lambda _: mirror.renew()
      ownership.wait_until_free(self.store, lambda _: False)
    with mock.patch.object(ownership, 'time') as clock:
      clock.monotonic.side_effect = [0, 0.5, 0.9, 1]
      found = ownership.wait_until_free(self.store, lambda _: False)
    self.assertEqual((found, clock.sleep.call_count), (mirror.owner.head, 2))

  def test_newer_local_work_is_continued(self):
    mirror = self.started_run()
    write(mirror.folder, {SECOND: b'two'})
    newer = contents(mirror.folder)
    self.start('b').upload(is_last=True)  # It changes nothing.
    self.start('a').upload()
    self.assertEqual(self.stored(), newer)

  @parameterized.parameters('other machine', 'disk image', 'partly deleted')
  def test_a_stale_folder_is_set_aside(self, kind):
    mirror = self.started_run()
    append(mirror.folder / TAPE, b'only here\n')
    shutil.copytree(self.disks / 'a', self.disks / 'image')
    newest = self.start('b') if kind == 'other machine' else mirror
    for _ in range(2):
      append(newest.folder / TAPE, b'newer\n')
      newest.upload()
    expected = contents(newest.folder)
    if kind == 'partly deleted':
      shutil.rmtree(mirror.folder / 'checkpoints')
    again = self.start('image' if kind == 'disk image' else 'a')
    self.assertEqual(contents(again.folder), expected)
    (aside,) = again.folder.parent.glob('*.set-aside-*')
    self.assertIn(b'only here', contents(aside)[TAPE])
    self.assertIn(str(aside), self.said())

  def test_deleting_the_local_folder_deletes_nothing_in_the_bucket(self):
    mirror = self.started_run()
    expected = contents(mirror.folder)
    shutil.rmtree(mirror.folder)
    write(mirror.folder, {'processes.json': b'[]'})
    mirror.upload()
    self.assertEqual(self.stored(), expected | {'processes.json': b'[]'})
    self.assertEqual(contents(mirror.folder), self.stored())

  def test_a_damaged_checkpoint_is_skipped_unless_it_is_the_only_one(self):
    mirror = self.started_run()
    write(mirror.folder, {SECOND: b'two'})
    mirror.upload()

    def damage(path):
      (block,) = mirror.owner.head.entries[path].blocks
      self.store.write_all({f'blocks/{block.name}': b'x' * block.size})

    damage('checkpoints/syncer/2')
    restored = contents(self.start('b').folder)
    self.assertCountEqual(restored, ['config.json', TAPE, FIRST])
    self.assertIn('checkpoints/syncer/2 is skipped', self.said())
    damage('checkpoints/syncer/1')
    self.assertRaisesRegex(UserError, 'is damaged', self.stored)


class ReadingTest(BucketCase):
  def test_a_model_is_digested_by_the_manifest(self):
    def digests():
      return [starting_model.digest(self.url + x) for x in ('', '@4', '@8')]

    main = self.started_run()
    write(main.folder, {'model/x': b'one', 'milestones/4/shard_0/x': b'one'})
    main.upload()
    newest, milestone, missing = digests()
    self.assertTrue(newest and milestone and not missing)
    write(main.folder, {'summary.json': b'{}'})
    main.upload()
    self.assertEqual(digests(), [newest, milestone, ''])
    self.assertIn('summary.json', self.stored(reading.CONFIG))
    newer = ['checkpoints/syncer/9/x', 'milestones/8/shard_0/x']
    write(main.folder, dict.fromkeys(newer, b'other'))
    main.upload()
    self.assertEqual(digests()[1], milestone)
    self.assertLen({newest, *digests(), ''}, 5)

  def test_a_reader_gets_what_it_needs_from_all_parts(self):
    main, island = self.started_run(), self.start('b', 'island_1')
    model = ['config.json', 'started.json', 'tape/syncer.jsonl', 'model/x']
    kept = ['milestones/4/shard_0/x', 'milestones/8/shard_0/x']
    write(main.folder, dict.fromkeys([*model, *kept], b'x'))
    main.upload()
    own = ['metrics/island_1.jsonl', 'checkpoints/island_1/1/x']
    write(island.folder, dict.fromkeys([*own, 'config.json'], b'island'))
    island.upload()

    def fetched(*want):
      shutil.rmtree(self.disks / 'reader', ignore_errors=True)
      return self.stored(*want)

    self.assertEqual(fetched(reading.CONFIG), {'config.json': b'x'})
    self.assertCountEqual(fetched(reading.RECORDS), [*model[:3], own[0]])
    self.assertCountEqual(fetched(reading.MODEL, 4), [model[0], kept[0]])
    self.assertRaisesRegex(UserError, '4, 8', fetched, reading.MODEL, 5)
    self.assertCountEqual(fetched(reading.MODEL), [*model, FIRST])
    main.upload(is_last=True)
    self.assertCountEqual(fetched(reading.MODEL), model)

  @parameterized.parameters('../x', '/x', 'a/../../x', '', 'modules/m.py')
  def test_a_manifest_cannot_name_other_paths(self, path):
    owner = self.started_run().owner
    entries = {**owner.head.entries, path: owner.head.entries[TAPE]}
    owner.publish(entries, 'v', 0, released=True)
    with self.assertRaisesRegex(UserError, 'not inside|no run uploads'):
      self.stored()

  @parameterized.parameters(
    ('../../y', tarfile.REGTYPE), ('y', tarfile.SYMTYPE)
  )
  def test_an_archive_holds_only_files_inside_its_folder(self, name, kind):
    owner, data = self.started_run().owner, io.BytesIO()
    with tarfile.open(fileobj=data, mode='w') as archive:
      member = tarfile.TarInfo(name)
      member.type = kind
      archive.addfile(member)
    uploader = blocks.Uploader(self.store, owner.new_block_name)
    uploader.write(data.getvalue())
    model = manifest.Entry(True, 0, uploader._finish())
    uploader.flush()
    owner.publish({**owner.head.entries, 'model': model}, 'v', 0, True)
    self.assertRaisesRegex(UserError, 'model cannot be read', self.stored)
    self.assertEmpty(list((self.disks / 'reader').rglob('y')))

  def test_a_malformed_manifest_is_refused(self):
    good = json.loads(manifest.encode(self.started_run().owner.head))
    entries = [[False, 0, [['../token', 1, '']]], [False, -1, []], [0], None]
    for change in (
      *({key: None} for key in good if key != 'number'),
      *({'entries': {'x': x}} for x in entries),
      {'lease_s': 1e9},
    ):
      with self.assertRaises(manifest.DamagedError, msg=change):
        manifest.decode(json.dumps(good | change).encode(), 2, 'url')
    with self.assertRaisesRegex(UserError, 'upgrade'):
      manifest.decode(b'{"format": 2}', 2, 'url')


class StagedTest(BucketCase):
  def test_the_token_outlives_its_machine_and_readers_never_get_it(self):
    with writing.staged(self.url) as folder:
      write(folder, {'config.json': b'{}'})
      token = (folder / 'token').read_text()
      with self.assertRaisesRegex(UserError, 'on this machine'):
        self.enter_context(writing.staged(self.url))
    self.move_to('b')
    with writing.staged(pathlib.Path(self.url)) as folder:
      self.assertEqual((folder / 'token').read_text(), token)
      self.assertEqual((folder / 'token').stat().st_mode & 0o777, 0o600)
    self.assertEqual(tokens.read(f'{self.url}/token'), token)
    self.assertEqual(self.stored(), {'config.json': b'{}'})
    self.assertNotIn('lost', self.said())

  def _wait_until_said(self, text):
    said = threading.Event()
    self.told.side_effect = lambda _, line, *args: text in line and said.set()
    self.assertTrue(text in self.said() or said.wait(60))

  def test_a_failing_store_is_reported_and_the_same_command_catches_up(self):
    failing = mock.patch.object(Store, 'write_all', side_effect=StoreError('x'))
    with (
      self.assertRaisesRegex(UserError, 'incomplete upload') as caught,
      failing,
      writing.staged(self.url) as folder,
    ):
      write(folder, {'config.json': b'{}'})
      self._wait_until_said('failed and will be repeated')
    self.assertEqual(caught.exception.EXIT_CODE, 1)
    with writing.staged(self.url):
      self.assertNotIn('lease', self.said())
    self.assertEqual(self.stored(), {'config.json': b'{}'})

  def test_a_store_that_hangs_is_reported_while_the_run_goes_on(self):
    answers, write_all = threading.Event(), Store.write_all

    def hanging(*args):
      answers.wait(60)
      write_all(*args)

    with (
      mock.patch.object(writing, '_LATE_LEASES', 0.5),
      mock.patch.object(Store, 'write_all', hanging),
      writing.staged(self.url) as folder,
    ):
      self._wait_until_said('the upload is slow')
      write(folder, {'config.json': b'{}'})
      answers.set()
    self.assertEqual(self.stored(), {'config.json': b'{}'})

  def test_a_run_that_is_taken_over_is_stopped(self):
    stopped = threading.Event()
    with (
      mock.patch('_thread.interrupt_main', side_effect=lambda _: stopped.set()),
      self.assertRaisesRegex(UserError, 'no longer owns'),
      writing.staged(self.url) as folder,
    ):
      self.start('b')
      write(folder, {'config.json': b'{}'})
      stopped.wait(60)
    self.assertTrue(stopped.is_set())
    self.assertEmpty(manifest.newest(self.store).entries)

  def test_unusable_urls_are_refused(self):
    self.emulator.put('copy/config.json', b'{}')
    for url, text in (
      (f'{self.SCHEME}://missing/run', 'no bucket named missing'),
      (f'{self.emulator.url}/copy', 'that was copied there'),
      (f'{self.emulator.url}/a/../b', 'malformed'),
      ('az://container/run', 'the scheme az://'),
    ):
      self.assertRaisesRegex(UserError, text, reading.local, url)
      with self.assertRaisesRegex(UserError, text):
        self.enter_context(writing.staged(url))
    self.assertRaisesRegex(UserError, 'no run', reading.local, self.url)
    self.assertRaisesRegex(UserError, 'no token', tokens.read, self.url)
    with (
      mock.patch('fsspec.filesystem', side_effect=ImportError),
      mock.patch.dict('sys.modules', gcsfs=None),
    ):
      self.assertRaisesRegex(UserError, 'pip install', reading.local, self.url)
    self.assertEmpty(list(self.disks.iterdir()))


@pytest.mark.slow
@pytest.mark.extended
class S3Test(MirrorTest, ReadingTest, StagedTest):
  SCHEME = 's3'


if __name__ == '__main__':
  absltest.main()
