# Copy this to .github/workflows/load.yml. Change the variable under `env`, and the command of the load test.
name: load

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:
    inputs:
      accept:
        description: Accept this run as the new level
        type: boolean
        default: false

permissions:
  contents: read

# Two runs at once would each save a history without the other.
concurrency: load

env:
  DKV: ./vendor/dkv # A checkout of dkv.

jobs:
  load:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          submodules: true
      - uses: actions/setup-python@v6
        with:
          python-version: "3.12"
      - run: pip install "${DKV}[load]"
      - name: Restore the earlier runs
        uses: actions/cache/restore@v5
        with:
          path: history
          key: load-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: load-
      - name: Load test
        id: test
        env:
          ACCEPT: ${{ inputs.accept }}
        run: |
          run="history/$(date -u +%Y-%m-%d-%H%M%S)"
          mkdir -p "$run"
          if [ "$ACCEPT" = true ]; then touch "$run/accepted"; fi
          locust -f "$(dkv-harness loadtests)" --headless --dkv-nodes 3 --dkv-rate 200 --dkv-out "$run" \
            --dkv-events 'at 30s kill leader; start all; roll all' --dkv-require 'events.failures=0'
      - name: Judge it against the earlier runs
        if: ${{ !cancelled() && steps.test.outcome != 'skipped' }}
        run: |
          code=0
          dkv-harness compare history/* --out trend.html > verdict.txt || code=$?
          cat verdict.txt
          sed 's/^/    /' verdict.txt >> "$GITHUB_STEP_SUMMARY"
          # Old runs are deleted only after a pass. Otherwise a lasting regression would push out its own baseline.
          # The oldest run that stays must have passed too, because it becomes the first baseline.
          old='.runs[:-29] | .[:map(.verdict == "no regression") | rindex(true) // 0] | "history/" + .[].name'
          case "$code" in
            0) dkv-harness compare history/* --out trend.html -o json | jq -r "$old" | xargs -r rm -r ;;
            2) echo "::warning title=Load test::$(tail -n 1 verdict.txt)" ;;
            *) exit "$code" ;;
          esac
      - name: Keep the runs
        if: ${{ !cancelled() && steps.test.outcome != 'skipped' }}
        uses: actions/cache/save@v5
        with:
          path: history
          key: load-${{ github.run_id }}-${{ github.run_attempt }}
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v7
        with:
          name: load
          retention-days: 14
          path: |
            trend.html
            history
