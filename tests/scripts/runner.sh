#!/bin/sh
# Cargo runner for test binaries. Starts all end-to-end tests at once: their harness limits
# concurrency itself, and hands a fleet over only to a test that is already waiting for it.
[ "$CARGO_PKG_NAME" != novacron-tests ] || export RUST_TEST_THREADS=64
exec "$@"
