#!/bin/sh
# Cargo runner for test binaries.
case $CARGO_PKG_NAME in
# All end-to-end tests start at once: their harness limits concurrency itself, and hands a fleet over
# only to a test that is already waiting for it.
novacron-tests) export RUST_TEST_THREADS=64 ;;
# These tests mount file systems.
novacron-agent | novacron-tsdb) [ "$(id -u)" = 0 ] || exec sudo --preserve-env env "PATH=$PATH" "$@" ;;
esac
exec "$@"
