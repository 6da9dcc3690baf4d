# Every push: what .ci/run does, chaos in short seeds included, and on macOS what is promised there.
# Every night: chaos for long, with everything on.
name: ci

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # The tests of upgrades take the released versions from the history.
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - name: Peers, and the packet filter that cuts links in the kernel
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq --no-install-recommends nftables iproute2 util-linux etcd-server serf prometheus \
            redis-server libzookeeper-java nginx-light libfaketime || true
          # Ubuntu forbids what the chaos tests' network needs unless asked (unprivileged user namespaces).
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run
        env:
          PYTEST_ADDOPTS: --basetemp=${{ github.workspace }}/runs
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: runs-${{ matrix.python }}
          path: |
            runs/**/report.*
            runs/**/junit.xml
            runs/**/*.json
            runs/**/*.jsonl
            runs/**/*.log

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.14"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - run: python3 -m venv .venv && .venv/bin/python -m pip install --quiet -e '.[dev]'
      - name: Node, client, up and its verbs, Locust, the fixture and chaos
        run: >-
          .venv/bin/python -m pytest tests/system/test_portable.py tests/dkv/runtime/test_linux.py tests/harness/test_signals.py
          tests/harness/test_processes.py tests/harness/fixtures
          tests/system/test_chaos.py tests/loadtests

  night:
    if: github.event_name != 'push' && github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        workload: [register, append, set, counter, bank]
        part: [1, 2, 3]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq --no-install-recommends nftables iproute2 util-linux
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          python3 -m venv .venv && .venv/bin/python -m pip install --quiet -e '.[dev]'
      - name: Five runs of five minutes, each with a seed of its own
        run: |
          first=$((GITHUB_RUN_NUMBER * 100 + ${{ matrix.part }} * 10))
          .venv/bin/dkv-harness chaos --nodes 5 --network kernel --time 300 --workload ${{ matrix.workload }} \
            ${{ matrix.part == 2 && '--groups 6 --replicas 3' || '' }} \
            ${{ matrix.part == 3 && '--tls --tokens' || '' }} --seeds "$first-$((first + 4))" --out runs
      - if: always() && hashFiles('runs/summary.md') != ''
        run: cat runs/summary.md >> "$GITHUB_STEP_SUMMARY"
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: night-${{ matrix.workload }}-${{ matrix.part }}
          path: |
            runs/*.*
            runs/*/*.*
            runs/**/*.log
