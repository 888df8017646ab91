"""Nodes of a Ray cluster, all on this machine; told by lines what to do.

A process of its own: Ray forks, which JAX in a test's process warns of. It
says the cluster's address, then to `add CPUS` the process id of the new node's
raylet, and to `lose PID` nothing, once that node is gone as if switched off.
"""

import os
import sys

os.environ['RAY_USAGE_STATS_ENABLED'] = '0'

from ray import cluster_utils
from ray._private import ray_constants


def main():
  cluster = cluster_utils.Cluster(
    initialize_head=True,
    head_node_args={'num_cpus': 0, 'include_dashboard': False},
  )
  nodes = {}
  print(cluster.address, flush=True)
  for line in sys.stdin:
    verb, number = line.split()
    if verb == 'add':
      node = cluster.add_node(num_cpus=int(number))
      (raylet,) = node.all_processes[ray_constants.PROCESS_TYPE_RAYLET]
      nodes[raylet.process.pid] = node
      print(raylet.process.pid, flush=True)
    else:
      cluster.remove_node(nodes.pop(int(number)), allow_graceful=False)
      print(flush=True)
  cluster.shutdown()


if __name__ == '__main__':
  main()
