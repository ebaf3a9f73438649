name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version

      - name: Make room on the disk
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet

      - name: Lint, check types and run the quick tests
        run: make test

  test-all:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # .ci/run clones the checkout
          persist-credentials: false

      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.13
            3.15

      - name: Make room on the disk
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet

      - name: Allow emulated machines
        run: |
          # Ubuntu restricts user namespaces, and Docker's firewall drops what crosses any bridge.
          sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
          sudo iptables -P FORWARD ACCEPT

      # As root, or the tests that need network namespaces would be skipped.
      - name: Lint, check types and run every test
        run: |
          sudo git config --system --add safe.directory '*'
          sudo -H env "PATH=$PATH" .ci/run
