name: Set up
description: Prepares a `rust` container for `.ci/run`, and restores the built dependencies.
inputs:
  cache:
    description: The name of the cache. Jobs that build the same dependencies share a name.
    required: true
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        # The checkout belongs to the runner's user, and the container runs as root.
        git config --global --add safe.directory "$GITHUB_WORKSPACE"
        apt-get update -qq
        apt-get install -y -qq iproute2 nftables zstd
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        save-if: ${{ github.ref_name == github.event.repository.default_branch }}
