# UNTRIED: this workflow has never run on GitHub. Remove this note once it has passed there.
# It checks what a new user does, on each supported system. The full test suite is .ci/run.
name: Systems (untried)

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    # Also on Windows, where PowerShell would ignore the failure of any command but the last.
    shell: bash

jobs:
  first-use:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, windows-2025, macos-15] # the last is Apple silicon
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version

      # Steps read no start-up file, so the installer's own change to PATH does not reach them.
      - name: Install
        id: install
        run: |
          python install.py --prefix "$RUNNER_TEMP/prefix"
          echo "$RUNNER_TEMP/prefix/bin" >>"$GITHUB_PATH"

      # The demo's volunteers trust its publisher, so Windows and macOS need no sandbox or browser.
      # It fails unless the results are certified and equal those of plain ONNX Runtime.
      - name: Run the demo
        run: p2pfleet demo

      # This model is published as ONNX, so nothing asks whether to install the converter.
      - name: Embed
        run: >-
          p2pfleet embed hf:Xenova/all-MiniLM-L6-v2 .github/sentences.csv --column text
          --pooling mean --normalize --local --output "$RUNNER_TEMP/vectors.jsonl"
      - name: Check the rows
        run: python .github/check_rows.py "$RUNNER_TEMP/vectors.jsonl"

      - name: Check the machine
        if: ${{ !cancelled() && steps.install.outcome == 'success' }}
        run: |
          p2pfleet --version
          p2pfleet doctor

      # Ubuntu's AppArmor restricts user namespaces, and the steps above must work in spite of that.
      # This step follows the advice that doctor gives there.
      - name: Check that the sandbox can reach grade A
        if: runner.os == 'Linux'
        run: |
          if [ -e /proc/sys/kernel/apparmor_restrict_unprivileged_userns ]; then
            sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          fi
          p2pfleet doctor --json | jq --exit-status '.sandbox | .reason, .grade == "A"'

      - name: Uninstall
        run: |
          python install.py --prefix "$RUNNER_TEMP/prefix" --uninstall
          test ! -e "$RUNNER_TEMP/prefix/lib/p2pfleet"

  portable-tests:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04-arm, windows-2025, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Allow user namespaces
        if: runner.os == 'Linux'
        run: sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the pinned development packages
        run: |
          python -m pip install --require-hashes --no-deps -r requirements/build.txt
          python -m uv pip install --system --require-hashes --no-deps --no-build-isolation -r requirements/dev.txt
          python -m uv pip install --system --no-deps --no-build-isolation --editable .
        env:
          UV_COMPILE_BYTECODE: "1"
      - name: Run the tests
        run: python -m tests.windows.suites

  # Not for pull requests: a new advisory says nothing about the change under review.
  audit:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Look for known vulnerabilities in the packages that the installer pins for Linux
        run: >-
          pipx run pip-audit==2.10.1 --strict --disable-pip --require-hashes
          -r requirements/release.txt -r requirements/build.txt
