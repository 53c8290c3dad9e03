# `just` lists these recipes. Their commands also work without it.

set positional-arguments

[private]
list:
    @just --list --unsorted

# Build the programs, and start a cluster on this machine
[group('use')]
up *args:
    cargo build
    target/debug/muster up "$@"

# Install the three programs
[group('use')]
install:
    cargo install --locked --path node
    cargo install --locked --path registry
    cargo install --locked --path client/cli

# Run the unit tests, the doc tests and the core of the process tests
[group('test')]
test *args:
    cargo test --workspace "$@"

# Run the unit tests whose names contain the filter
[group('test')]
quick filter:
    cargo test --workspace --lib "$1"

# Run the checks that a change must pass (Linux, as root)
[group('test')]
gate:
    .ci/run

# Run cargo for the simulation, as in `just sim test`
[group('test')]
sim +args:
    testing/sim/cargo "$@"

# Inject faults into a real cluster (Linux, as root)
[group('test')]
torture *args:
    cargo build --release
    cargo run --release -p muster-e2e --bin torture -- "$@"

# Summarize the logs of tortures
[group('test')]
fault-table +logs:
    testing/e2e/fault-table "$@"

# Run programs that were written for etcd
[group('test')]
programs:
    testing/e2e/programs/install
    testing/e2e/programs/run

# Try a generated client, and fuzz the HTTP routes
[group('test')]
openapi:
    testing/e2e/openapi
    testing/e2e/schemathesis

# Test the images in Docker
[group('test')]
docker-trial:
    testing/e2e/docker-trial

# Type-check for macOS, and run on ARM64 under qemu
[group('test')]
platforms *args:
    .ci/platforms "$@"

# Check the licenses and the advisories of dependencies
[group('test')]
deny:
    cargo deny --workspace check

# Run benchmarks; begin with `just bench list`
[group('test')]
bench +args:
    cargo run --release -p muster-bench -- "$@"

# Render both books of the manual, and check their links
[group('documents')]
manual:
    docs/check

# Check the lessons of the course
[group('documents')]
course *lessons:
    course/check "$@"

# Make the tags of releases and lessons
[group('documents')]
tags:
    docs/tutorial/make-tags

# Run each tagged step of the tutorial with its release
[group('documents')]
tutorial:
    docs/tutorial/run-all

# Run the labs of the tutorial on the current build
[group('documents')]
labs *numbers:
    cargo build --workspace --bins
    docs/tutorial/run-labs "$@"

# Run all checks that the gate leaves out (Linux, as root)
[group('release')]
release-check *steps:
    .ci/release "$@"

# Make the archive for this platform
[group('release')]
archive:
    deploy/package

# Compile static programs, and build the images from them
[group('release')]
images:
    RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --locked --target host-tuple
    docker/build
