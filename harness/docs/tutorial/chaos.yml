# Copy this to .github/workflows/chaos.yml and change the two variables under `env`.
name: chaos

on:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  SYSTEM: tiny_adapter:Tiny
  DKV: ./vendor/dkv # What pip installs dkv from: a checkout, a wheel or a git+https URL.

jobs:
  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(github.event_name == 'pull_request' && '[0]' || '[0, 1, 2, 3]') }}
    steps:
      - uses: actions/checkout@v7
        with:
          submodules: true
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - name: Install the testbed, and allow the namespaces that partitions need
        run: |
          sudo apt-get update -qq
          sudo apt-get install -y -qq --no-install-recommends nftables iproute2 util-linux
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          DKV_COMPILE=0 pip install "$DKV"
      # Build or install your store here.
      - name: Random faults under load
        timeout-minutes: 60
        # With --network kernel the job fails if it cannot cut links, instead of passing without partitions.
        run: |
          budget=50m
          if [ "$GITHUB_EVENT_NAME" = pull_request ]; then budget=5m; fi
          touch known.toml
          dkv-harness chaos --system "$SYSTEM" --network kernel --budget "$budget" --known known.toml --out runs/ci
      - if: always() && hashFiles('runs/ci/summary.md') != ''
        run: cat runs/ci/summary.md >> "$GITHUB_STEP_SUMMARY"
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: chaos-${{ matrix.part }}
          retention-days: 14
          path: |
            runs/ci/*.*
            runs/ci/seed-*/*.*
            runs/ci/seed-*/cluster/nodes/*/*.log
