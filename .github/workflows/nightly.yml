# Runs the checks that the gate leaves out, with ten times as long for seeds and tortures. Some tests assert durations, so
# each step of .ci/release gets a runner to itself. A step that is skipped fails its job.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"
  MUSTER_EFFORT: "10"
  MUSTER_PROFILE: simulated-long

jobs:
  tests:
    # Forks run it only on request.
    if: github.event_name != 'schedule' || !github.event.repository.fork
    strategy:
      fail-fast: false
      matrix:
        step: [processes, upgrade, browser, tortures, store, simulation, seeds, operator]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests build the previous release from the history.
          fetch-depth: 0
          persist-credentials: false
      # Some tests compare Muster with etcd, which is installed with this version of Python.
      - uses: actions/setup-python@v7
        with:
          python-version: "3.11"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Run the tests as root, for network namespaces and simulated disks
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/release ${{ matrix.step }}
      - if: failure()
        run: sudo tar --ignore-failed-read -czf evidence.tar.gz target/release-checks /tmp/muster-*
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.step }}
          path: evidence.tar.gz
