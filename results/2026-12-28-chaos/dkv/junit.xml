<?xml version="1.0" encoding="utf-8"?>
<testsuite name="chaos.dkv.register" tests="17" failures="0" errors="0" skipped="0" time="60.283">
  <properties>
    <property name="system" value="dkv" />
    <property name="workload" value="register" />
    <property name="nodes" value="5" />
    <property name="seed" value="20261228" />
    <property name="network" value="kernel" />
    <property name="backups" value="3" />
    <property name="time" value="60.3 s" />
    <property name="command" value="dkv-harness chaos --nodes 5 --time 60 --seed 20261228 --out results/2026-12-28-chaos/dkv" />
    <property name="replay" value="dkv-harness chaos --replay results/2026-12-28-chaos/dkv" />
    <property name="assumption healthy before" value="held" />
    <property name="assumption healthy after" value="held" />
    <property name="assumption store empty at the start" value="held" />
    <property name="assumption backups taken" value="held" />
    <property name="assumption failover seen" value="held" />
    <property name="assumption faults fired" value="16 of 18 faults fired (kill-at-install at 2.87 s: it was injected, but no effect was seen; kill-at-point at 17.302 s: it was injected, but no effect was seen)" />
    <property name="assumption minimum rate" value="held" />
    <property name="assumption clients sequential" value="held" />
    <property name="assumption testbed awake" value="held" />
  </properties>
  <testcase classname="chaos.dkv.register" name="damage mended" time="0" />
  <testcase classname="chaos.dkv.register" name="progress" time="0" />
  <testcase classname="chaos.dkv.register" name="acknowledged exactly once" time="0" />
  <testcase classname="chaos.dkv.register" name="equal digests" time="0" />
  <testcase classname="chaos.dkv.register" name="gossip converges" time="0" />
  <testcase classname="chaos.dkv.register" name="backups" time="0" />
  <testcase classname="chaos.dkv.register" name="linearizability" time="0" />
  <testcase classname="chaos.dkv.register" name="election safety" time="0" />
  <testcase classname="chaos.dkv.register" name="leader completeness" time="0" />
  <testcase classname="chaos.dkv.register" name="durable state" time="0" />
  <testcase classname="chaos.dkv.register" name="commit index" time="0" />
  <testcase classname="chaos.dkv.register" name="committed prefix" time="0" />
  <testcase classname="chaos.dkv.register" name="commits preserved" time="0" />
  <testcase classname="chaos.dkv.register" name="revision order" time="0" />
  <testcase classname="chaos.dkv.register" name="crashes" time="0" />
  <testcase classname="chaos.dkv.register" name="something was acknowledged" time="0" />
  <testcase classname="chaos.dkv.register" name="faults were felt" time="0" />
  <system-out>VALID
17 checks found nothing wrong

RUN
  system    dkv
  workload  register
  nodes     5
  seed      20261228
  network   kernel
  backups   3
  time      60.3 s

AGAIN
  dkv-harness chaos --replay results/2026-12-28-chaos/dkv
  it was: dkv-harness chaos --nodes 5 --time 60 --seed 20261228 --out results/2026-12-28-chaos/dkv

COUNTS
  ok                18,992
  failed            1,075    804 cas mismatches
  unknown           57
  throughput        281/s    planned operations only
  p50               2.50 ms
  p99               256 ms
  faults            18       16 fired, 2 did not
  answered          98.37 %  longest silence 3.95 s
  without a leader  5.82 s   2 gaps, longest 3.98 s

ASSUMPTIONS THAT DID NOT HOLD
  faults fired: 16 of 18 faults fired (kill-at-install at 2.87 s: it was injected, but no effect was seen; kill-at-point
  at 17.302 s: it was injected, but no effect was seen)

CHECKS
  damage mended               valid
  progress                    valid
  acknowledged exactly once   valid
  equal digests               valid
  gossip converges            valid
  backups                     valid
  linearizability             valid
  election safety             valid
  leader completeness         valid
  durable state               valid
  commit index                valid
  committed prefix            valid
  commits preserved           valid
  revision order              valid
  crashes                     valid
  something was acknowledged  valid
  faults were felt            valid

DETAILS
  progress: {"first_write_s": 0.006}
  acknowledged exactly once: {"by": "final reads in the history"}
  equal digests: {"index": 9478, "nodes": 5}
  gossip converges: {"after_s": 0.2}
  backups: {"restored": [{"node": "n5", "began_s": 4.821, "keys": 8, "writes_before": 548}, {"node": "n5", "began_s": 27.445, "keys": 16, "writes_before": 5037}, {"node": "n5", "began_s": 38.353, "keys": 15, "writes_before": 6675}], "refused": 0}
  linearizability: {"keys": 25, "width": 3}
  revision order: {"writes": 10305}
  something was acknowledged: {"operations": 16906}
  faults were felt: {"due": 18, "fired": 16}

FAULTS
  #   fault             nodes                           from     to       probe         first ok after
  1   one-way           n1 → n2 n3 n4 n5                0.50 s   3.23 s   seen to work  615 ms
  2   loss              n4 ↔ n1 n2 n3 n5                2.64 s   6.31 s   seen to work  37.1 ms
  3   kill-at-install   n3                              2.87 s   6.04 s   DID NOT FIRE  5.74 ms
  4   damaged-election  n1 n2 n3 n4 n5                  7.83 s   12.23 s  seen to work  1.81 s
  5   wall-rate         n2                              13.23 s  16.97 s  seen to work  3.96 ms
  6   slow-fsync        n4                              13.23 s  15.17 s  seen to work  6.27 ms
  7   kill-at-point     n5                              17.30 s  19.72 s  DID NOT FIRE  2.90 ms
  8   late-entries      n1 ↔ n2 n3 n4 n5                17.97 s  21.85 s  seen to work  9.12 ms
  9   pause-followers   n2 n4 n3 n1                     27.00 s  27.81 s  seen to work  802 ms
  10  restart-all       n1 n2 n3 n4 n5                  29.54 s  31.23 s  seen to work  2.46 s
  11  purge             n1 n2 n3 n4 n5                  33.71 s  36.16 s  seen to work  49.1 ms
  12  late-entries      n5 ↔ n1 n2 n3 n4                34.87 s  42.68 s  seen to work  2.81 ms
  13  kill              n3 n4                           37.81 s  39.35 s  seen to work  506 ms
  14  wall-rate         n5                              37.81 s  45.04 s  seen to work  500 ms
  15  power-loss        n1 n3                           40.53 s  43.51 s  seen to work  446 ms
  16  late-entries      n4 ↔ n1 n2 n3 n5                40.53 s  44.37 s  seen to work  2.27 ms
  17  slow-remove       n4                              44.67 s  48.70 s  seen to work  6.51 ms
  18  duplicate         all links among n1 n2 n3 n4 n5  44.67 s  47.16 s  seen to work  508 ms

LATENCY
          ok     p50      p99     max
  cas     4,345  2.47 ms  184 ms  1.06 s
  delete  507    2.80 ms  192 ms  265 ms
  read    8,180  2.17 ms  403 ms  1.17 s
  write   5,960  2.95 ms  192 ms  1.21 s
</system-out>
</testsuite>
