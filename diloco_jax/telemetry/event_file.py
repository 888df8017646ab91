"""Writes scalars to a TensorBoard event file.

The file is a sequence of TFRecords, each holding an `Event` protocol buffer.
The few fields that scalars need are encoded here, because the libraries that
can write them take seconds to import: tensorboardX imports PyTorch and cloud
clients wherever they are installed, and every restart would wait for that.
"""

from collections.abc import Mapping
import contextlib
import io
import os
import pathlib
import socket
import struct
import time

import numpy as np

# The keys of protocol buffer fields: (field number << 3) | wire type.
_WALL_TIME, _STEP, _FILE_VERSION, _SUMMARY = b'\x09', b'\x10', b'\x1a', b'\x2a'
_SESSION_LOG, _STATUS_START = b'\x3a', b'\x08\x01'
_VALUE = b'\x0a'  # Of a Summary.
_TAG, _SIMPLE_VALUE = b'\x0a', b'\x15'  # Of a Summary.Value.


def _crc32c_of_byte(crc: int) -> int:
  for _ in range(8):
    crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
  return crc


_CRC32C = [_crc32c_of_byte(x) for x in range(256)]


def _with_checksum(data: bytes) -> bytes:
  """Appends the masked CRC-32C that the TFRecord format prescribes."""
  crc = 0xFFFFFFFF
  for byte in data:
    crc = _CRC32C[(crc ^ byte) & 0xFF] ^ (crc >> 8)
  crc ^= 0xFFFFFFFF
  masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
  return data + struct.pack('<I', masked)


def _varint(number: int) -> bytes:
  number %= 1 << 64
  encoded = bytearray()
  while number > 0x7F:
    encoded.append(number & 0x7F | 0x80)
    number >>= 7
  return bytes([*encoded, number])


def _delimited(key: bytes, data: bytes) -> bytes:
  return key + _varint(len(data)) + data


class EventFile:
  """A new event file, open only while it is written. Methods may raise OSError."""

  def __init__(self, folder: str | os.PathLike[str]) -> None:
    path = pathlib.Path(folder)
    path.mkdir(parents=True, exist_ok=True)
    suffix = f'{int(time.time())}.{socket.gethostname()}.{os.getpid()}'
    self._path = path.absolute() / f'events.out.tfevents.{suffix}'
    self._path.touch()
    self._unwritten = bytearray()
    self._write(_delimited(_FILE_VERSION, b'brain.Event:2'))

  def scalars(self, step: int, values: Mapping[str, float]) -> None:
    """Appends one event. Values beyond the range of float32 become infinite."""
    with np.errstate(over='ignore'):
      rounded = np.array(list(values.values()), '<f4')
    summary = b''.join(
      _delimited(
        _VALUE,
        _delimited(_TAG, tag.encode()) + _SIMPLE_VALUE + struct.pack('<f', x),
      )
      for tag, x in zip(values, rounded, strict=True)
    )
    self._write(_STEP + _varint(step) + _delimited(_SUMMARY, summary))

  def restart(self, step: int) -> None:
    """Makes TensorBoard discard the earlier events of this and later steps."""
    # TensorBoard takes a run's first such event for its start, and ignores it.
    for _ in range(2):
      self._write(
        _STEP + _varint(step) + _delimited(_SESSION_LOG, _STATUS_START)
      )

  def flush(self) -> None:
    """Makes the events so far visible to readers."""
    records, self._unwritten = self._unwritten, bytearray()
    if records:
      # A user may have deleted the folder.
      with (
        contextlib.suppress(FileNotFoundError),
        self._path.open('ab') as file,
      ):
        file.write(records)

  def _write(self, fields: bytes) -> None:
    event = _WALL_TIME + struct.pack('<d', time.time()) + fields
    length = struct.pack('<Q', len(event))
    self._unwritten += _with_checksum(length) + _with_checksum(event)
    if len(self._unwritten) >= io.DEFAULT_BUFFER_SIZE:
      self.flush()
