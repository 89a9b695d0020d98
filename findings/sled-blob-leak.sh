#!/bin/bash
# sled 0.34.7 leaks disk space when it is used as a queue of constant length, if its leaves are
# larger than a quarter of a segment. Such pages are stored as files in blobs/, and some of those
# survive the removal of every key and a restart. With the default configuration, 16 kB values are
# enough. The likely cause is `mark_replace` in src/pagecache/segment.rs, which assumes that a page
# that consists of one blob is only being moved. Similar symptom: zshipko/rust-kv issue 25.
#
# Output with rustc 1.95.0 on x86-64 Linux:
#   blobs of the empty database after each run: 2 4 6 8 MiB
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cargo init --quiet --vcs none --name probe
echo 'sled = "=0.34.7"' >>Cargo.toml
cat >src/main.rs <<'RUST'
/// Passes 1,000 values through a queue of 100, and leaves the database empty.
fn main() -> sled::Result<()> {
    let db = sled::open("db")?;
    for _ in 0..1000 {
        db.insert(db.generate_id()?.to_be_bytes(), vec![7; 16_000])?;
        if db.len() > 100 {
            db.pop_min()?;
        }
        db.flush()?;
    }
    db.clear()?;
    db.flush().map(drop)
}
RUST

sizes=()
for _ in 1 2 3 4; do
    cargo run --quiet
    sizes+=("$(du -sm db/blobs | cut -f1)")
done
echo "blobs of the empty database after each run: ${sizes[*]} MiB"
[ "${sizes[3]}" -ge $((2 * sizes[0])) ] && [ "${sizes[3]}" -ge 5 ]
