# Publishes the images and the chart, and drafts a release with the archives and the Python wheel.
# Run .ci/release before you push the tag.
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  gate:
    uses: ./.github/workflows/gate.yml

  archive:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15-intel, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - if: runner.os == 'Linux'
        run: |
          testing/e2e/programs/install zig
          echo "$PWD/target/programs/zig/bin" >>"$GITHUB_PATH"
      - run: deploy/package
      - name: Check that the programs have the version of the tag
        run: ls target/archives/muster-"${GITHUB_REF_NAME#v}"-*.tar.gz
      - uses: actions/upload-artifact@v7
        with:
          name: release-${{ matrix.runner }}
          path: target/archives

  # The images have no C library, so they need other programs than the archives.
  static:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, architecture: amd64 }
          - { runner: ubuntu-24.04-arm, architecture: arm64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: |
          cargo build --release --locked --target host-tuple --package=muster-{cli,node,registry}
          mkdir programs
          cp target/*-linux-gnu/release/muster{,-node,-registry} programs
        env:
          RUSTFLAGS: -C target-feature=+crt-static
      - uses: actions/upload-artifact@v7
        with:
          name: static-${{ matrix.architecture }}
          path: programs

  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: pipx run build --outdir wheel client/python
      - name: Check that the wheel has the version of the tag
        run: ls wheel/*-"${GITHUB_REF_NAME#v}"-*.whl
      - uses: actions/upload-artifact@v7
        with:
          name: release-wheel
          path: wheel

  publish:
    needs: [gate, archive, static, wheel]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: static-*
          path: programs
      - name: Push the images and the chart
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          # Artifacts lose their permissions.
          chmod +x programs/*/*
          deploy/publish "ghcr.io/$GITHUB_REPOSITORY" programs/*

  draft:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: release-*
          path: archives
          merge-multiple: true
      - run: sha256sum --check ./*.sha256
        working-directory: archives
      - name: Make the draft, with the notes of the changelog
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { inside = ($2 == version); next } inside' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" archives/* --draft --verify-tag --notes-file notes.md
