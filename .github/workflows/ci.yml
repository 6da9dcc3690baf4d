# Every push to main or to a pull request: chaos, a load test, what .ci/run does, the quick tests with the oldest
# libraries, and on macOS what is promised there. Every night: chaos for long, with everything on.
name: ci

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

# A newer push cancels the run of its pull request. Any other run is a group of its own.
concurrency:
  group: ${{ github.workflow }}-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: pyproject.toml
      - name: Install the testbed, and allow the namespaces that partitions need
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq --no-install-recommends nftables iproute2 util-linux
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          pip install -e .
      - name: Random faults under load
        run: |
          dkv-harness chaos --budget 10m --network kernel --out runs/chaos
      - if: always() && hashFiles('runs/chaos/summary.md') != ''
        run: cat runs/chaos/summary.md >> "$GITHUB_STEP_SUMMARY"
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: chaos
          path: |
            runs/chaos/*.*
            runs/chaos/seed-*/*.*
            runs/chaos/**/*.log

  load:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: pip install -e '.[load]'
      - name: A pause, a kill, a restart, a join and a leave fail no request
        run: |
          locust -f "$(dkv-harness loadtests)" --headless --dkv-nodes 3 --dkv-rate 200 --dkv-out runs/load \
            --dkv-events 'pause leader; resume all; kill leader; start all; add; leave follower' \
            --dkv-require 'events.failures=0,1.stall<3s'
      - if: always() && hashFiles('runs/load/summary.md') != ''
        run: grep -v '^!\[' runs/load/summary.md >> "$GITHUB_STEP_SUMMARY"  # The plots are in the artifact.
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: load
          path: runs/load

  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0  # The tests of upgrades take the released versions from the history.
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
          cache: pip
          # The second file gives this job another key than chaos, which ends sooner and has fewer packages.
          cache-dependency-path: |
            pyproject.toml
            .ci/run
      - name: Peers, and the packet filter that cuts links in the kernel
        run: |
          sudo apt-get update -qq
          for package in $(cat .ci/packages); do
            sudo apt-get install -y -qq --no-install-recommends "$package" || echo "::warning::tests that need $package are skipped"
          done
          # Ubuntu forbids what the chaos tests' network needs unless asked (unprivileged user namespaces).
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run
        env:
          DKV_KEEP: ${{ runner.temp }}/runs
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: runs
          path: ${{ runner.temp }}/runs

  lowest:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: pip install -e '.[dev]'
      # A step of its own, since the linters ask for newer libraries than dkv does.
      - run: pip install $(.ci/lowest)
      - run: pytest -n auto -m "not slow"

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: python3 -m venv .venv && .venv/bin/python -m pip install --quiet -e '.[dev]'
      - name: Node, client, up and its verbs, Locust, the fixture and chaos
        run: >-
          .venv/bin/python -m pytest tests/system/harness_commands/test_portable.py tests/dkv/runtime/test_linux.py tests/harness/runtime/test_signals.py
          tests/harness/cli/test_processes.py tests/harness/fixtures
          tests/system/chaos/test_chaos.py tests/loadtests

  night:
    if: github.event_name != 'push' && github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6]
        include:
          - part: 6
            options: --time 300  # Some bugs need a cluster that has run for minutes.
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: pyproject.toml
      - run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq --no-install-recommends nftables iproute2 util-linux
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          python3 -m venv .venv && .venv/bin/python -m pip install --quiet -e '.[dev]'
      - name: Random faults under load, with a new seed for each part
        run: .venv/bin/dkv-harness chaos --budget 50m --network kernel ${{ matrix.options }} --out runs
      - if: always() && hashFiles('runs/summary.md') != ''
        run: cat runs/summary.md >> "$GITHUB_STEP_SUMMARY"
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: night-${{ matrix.part }}
          path: |
            runs/*.*
            runs/*/*.*
            runs/**/*.log
