#!/bin/bash
# sled 0.34.7 allocates about 20 MiB of latency histograms when a database is opened, although its
# default feature `no_metrics` is enabled (src/metrics.rs and src/histogram.rs in the crate).
# The histograms are resident in an unoptimised build, and not at opt-level 2.
#
# Output with rustc 1.95.0 on x86-64 Linux:
#   empty database: 21 MiB at opt-level 0, 0 MiB at opt-level 2
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cargo init --quiet --vcs none --name probe
echo 'sled = "=0.34.7"' >>Cargo.toml
cat >src/main.rs <<'RUST'
fn main() {
    let _db = sled::Config::new().temporary(true).cache_capacity(1 << 20).open().unwrap();
    print!("{}", std::fs::read_to_string("/proc/self/status").unwrap());
}
RUST

# Prints the program's resident anonymous memory in MiB, with sled built at opt-level $1.
resident_mib() {
    cargo run --quiet --config "profile.dev.package.sled.opt-level=$1" |
        awk '/^RssAnon:/ { print int($2 / 1024) }'
}

unoptimised=$(resident_mib 0)
optimised=$(resident_mib 2)
echo "empty database: $unoptimised MiB at opt-level 0, $optimised MiB at opt-level 2"
[ $((unoptimised - optimised)) -ge 18 ]
