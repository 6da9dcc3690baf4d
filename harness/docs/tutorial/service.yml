# Copy this to .github/workflows/service.yml. Change the two variables under `env`.
name: service

on:
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

env:
  DKV: ./vendor/dkv # A checkout of dkv.
  SERVICE: ./vendor/dkv/harness/docs/shop # The folder with testbed.toml, the locustfile and the tests.

jobs:
  service:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          submodules: true
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: DKV_COMPILE=0 pip install "${DKV}[load]" pytest # Install your service here too.
      - name: Load with events
        working-directory: ${{ env.SERVICE }}
        run: |
          locust --headless --dkv-setup testbed.toml --dkv-rate 50 \
            --dkv-events 'kill leader; start all' --dkv-require 'stall<1s,failures=0' --dkv-out runs/load
      - name: Random faults
        if: ${{ !cancelled() }}
        working-directory: ${{ env.SERVICE }}
        run: pytest -q -p no:asyncio test_shop.py
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v7
        with:
          name: service
          path: ${{ env.SERVICE }}/runs
