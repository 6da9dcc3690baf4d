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
  actions: read # To list the caches.

# Two runs at once would each save a history without the other.
concurrency: load

env:
  DKV: ./vendor/dkv # A checkout of dkv.

jobs:
  load:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with:
          submodules: true
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: pip install "${DKV}[load]"
      - name: Restore the earlier runs
        id: restore
        uses: actions/cache/restore@v6
        with:
          path: history
          key: load-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: load-
      # A restore that fails is only a warning, and the next save would replace the history with an empty one.
      - name: Check that no history was lost
        if: steps.restore.outputs.cache-matched-key == ''
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          key=$(gh cache list --ref "$GITHUB_REF" --key load- --limit 1 --json key --jq '.[].key')
          if [ -n "$key" ]; then
            echo "::error title=Load test::The cache $key was not restored, so nothing was tested or saved." \
              "Run the job again. To begin a new history, delete this branch's caches that begin with load-."
            exit 1
          fi
      - name: Load test
        id: test
        env:
          ACCEPT: ${{ inputs.accept }}
        run: |
          run="history/$(date -u +%Y-%m-%d-%H%M%S)"
          mkdir -p "$run"
          if [ "$ACCEPT" = true ]; then touch "$run/accepted"; fi
          locust -f "$(dkv-harness loadtests)" --headless --dkv-nodes 3 --dkv-rate 200 --dkv-out "$run" \
            --dkv-events 'at 30s pause leader; resume all; kill leader; start all; roll all' \
            --dkv-require 'events.failures=0,1.stall<3s'
      - name: Judge it against the earlier runs
        if: ${{ !cancelled() && steps.test.outcome != 'skipped' }}
        run: |
          code=0
          dkv-harness compare history/* --out trend.html > verdict.txt || code=$?
          cat verdict.txt
          sed 's/^/    /' verdict.txt >> "$GITHUB_STEP_SUMMARY"
          # This file has a line for each of the latest nights in a row that had no verdict.
          undecided=history/.undecided
          case "$code" in
            0 | 1) : > "$undecided" ;;
            *) echo "$code" >> "$undecided" ;;
          esac
          nights=$(wc -l < "$undecided")
          if [ "$nights" -ge 5 ]; then
            echo "::error title=Load test::No verdict for $nights nights in a row. $(tail -n 1 verdict.txt)"
            exit 1
          fi
          # Old runs are deleted only after a pass. Otherwise a lasting regression would push out its own baseline.
          # The oldest run that stays must have passed too, because it becomes the first baseline.
          old='.runs[:-29] | .[:map(.verdict == "no regression") | rindex(true) // 0] | "history/" + .[].name'
          case "$code" in
            0) dkv-harness compare history/* --out trend.html -o json | jq -r "$old" > old-runs.txt ;;
            2) echo "::warning title=Load test::$(tail -n 1 verdict.txt)" ;;
            *) exit "$code" ;;
          esac
      # The trend links to the runs' reports, so the artifact has both, and is made before any run is deleted.
      - name: Publish the trend
        if: ${{ !cancelled() && steps.test.outcome != 'skipped' }}
        uses: actions/upload-artifact@v7
        with:
          name: load
          retention-days: 14
          path: |
            trend.html
            history
      - name: Delete the old runs
        if: ${{ !cancelled() && steps.test.outcome != 'skipped' }}
        run: if [ -f old-runs.txt ]; then xargs -r rm -r < old-runs.txt; fi
      - name: Keep the runs
        if: ${{ !cancelled() && steps.test.outcome != 'skipped' }}
        uses: actions/cache/save@v6
        with:
          path: history
          key: load-${{ github.run_id }}-${{ github.run_attempt }}
      # A save that fails is only a warning too, and each night would then be a first baseline.
      - name: Check that the runs were kept
        if: ${{ !cancelled() && steps.test.outcome != 'skipped' }}
        uses: actions/cache/restore@v6
        with:
          path: history
          key: load-${{ github.run_id }}-${{ github.run_attempt }}
          lookup-only: true
          fail-on-cache-miss: true
