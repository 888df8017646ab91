"""Streams records through pyarrow, ArrayRecord, datasets and TFDS."""

from collections.abc import Iterable
import shutil
import tempfile
from typing import IO

from diloco_jax.data import sources
from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.inputs import messages
from diloco_jax.data.text.inputs import records


def parquet(stream: IO[bytes], field: str, where: str) -> records.Records:
  import pyarrow.parquet

  file = pyarrow.parquet.ParquetFile(
    stream, buffer_size=base.CHUNK_BYTES, pre_buffer=False
  )
  names = records.needed(file.schema_arrow.names, field, where)
  blank = dict.fromkeys(file.schema_arrow.names)  # The others are only named.
  row = 0
  for index in range(file.num_row_groups):
    group = file.metadata.row_group(index)
    columns = map(group.column, range(group.num_columns))
    size = sum(
      x.total_uncompressed_size
      for x in columns
      if {x.path_in_schema, x.path_in_schema.partition('.')[0]} & {*names}
    )
    mean = size // max(group.num_rows, 1)
    if mean > base.RECORD_BYTES_MAX:
      raise base.too_large(f'{where}, row group {index + 1}')
    rows = min(max(base.CHUNK_BYTES // (mean + 1), 1), 256)
    for batch in file.iter_batches(
      rows, [index], list(names), use_threads=False
    ):
      for value in batch.to_pylist():
        row += 1
        yield f'row {row}', blank | _unpadded(value)


def arrow(
  stream: IO[bytes], is_file: bool, field: str, where: str
) -> records.Records:
  import pyarrow.ipc

  if is_file:
    reader = pyarrow.ipc.open_file(stream)
    batches = map(reader.get_batch, range(reader.num_record_batches))
  else:
    batches = reader = pyarrow.ipc.open_stream(stream)
  names = records.needed(reader.schema.names, field, where)
  blank = dict.fromkeys(reader.schema.names)
  values = (
    blank | {name: x.as_py() for name, x in zip(names, row, strict=True)}
    for batch in batches
    for row in zip(*map(batch.column, names), strict=True)
  )
  yield from _numbered(values)


def array_record(stream: IO[bytes], path: str) -> records.Records:
  """Reads the local file at `path`, or without one a copy of the stream."""
  from array_record.python import array_record_module

  with tempfile.NamedTemporaryFile() as copy:
    if not path:
      shutil.copyfileobj(stream, copy)
      copy.flush()
    reader = array_record_module.ArrayRecordReader(path or copy.name)
    try:
      if not reader.ok():
        reader.close()  # This raises the cause.
        raise ValueError('not an ArrayRecord file')
      yield from _numbered(reader.read() for _ in range(reader.num_records()))
    finally:
      if reader.is_open():
        reader.close()


def dataset(source: base.Input) -> records.Records:
  kind, _, rest = source.url.partition(':')
  name, _, config = rest.partition(':')
  yield from _numbered(sources.stream(kind, name, config, source.split))


def _numbered(values: Iterable[object]) -> records.Records:
  for number, value in enumerate(values, start=1):
    yield (
      f'record {number}',
      _unpadded(value) if isinstance(value, dict) else value,
    )


def _unpadded(row: dict[str, object]) -> dict[str, object]:
  return {
    k: x if isinstance(x, str) else messages.without_nulls(x)
    for k, x in row.items()
  }
