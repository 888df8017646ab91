"""Sockets on hosts that have IPv4 or IPv6 addresses."""

import socket


def resolve(host: str) -> tuple[socket.AddressFamily, str]:
  """Returns the family and the address of a host, preferring IPv4."""
  found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
  family, *_, address = min(found, key=lambda x: x[0] != socket.AF_INET)
  return family, str(address[0])


def listen(host: str, backlog: int | None = None) -> socket.socket:
  """Returns a socket that listens on a free port of `host`."""
  family, address = resolve(host)
  return socket.create_server((address, 0), family=family, backlog=backlog)
