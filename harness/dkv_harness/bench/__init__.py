"""Benchmarks dkv against other stores, by giving each the same operations in turn. Start reading at ``commands``.

The package uses these terms:

- peer: another store that dkv is compared with, such as etcd.
- contender: a running cluster of one system under test, dkv or a peer.
- cell: one workload configuration, such as sets at the leader with 64 requests in flight. A matrix is a set of cells.
- block: one uninterrupted period of load on one contender. Its result is a sample.
- round: one block of the same cell for every system, back to back.
- figure: a measurement that is a single number, such as one failover time.
- generator: the program that sends the load. In a closed loop each reply triggers the next request. In an open loop
  requests are sent on a fixed schedule.
"""
