#!/bin/bash
# ext4-view 1.0.0 returns wrong content, without an error, for a file with preallocated blocks, as
# fallocate(2) creates them. An extent length above 32,768 marks an unwritten extent, which reads as
# zeros (Documentation/filesystems/ext4/ifork.rst in Linux). The crate takes it as a plain length
# (src/iters/extents.rs), so it also misses the data that follows the extent.
#
# Output with e2fsprogs 1.47.0:
#   end of the file: debugfs "written", ext4-view ""
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

cargo init --quiet --vcs none --name probe
echo 'ext4-view = { version = "=1.0.0", features = ["std"] }' >>Cargo.toml
cat >src/main.rs <<'RUST'
fn main() {
    let content = ext4_view::Ext4::load_from_path("disk").unwrap().read("/file").unwrap();
    std::io::Write::write_all(&mut std::io::stdout(), &content).unwrap();
}
RUST

mkdir files
truncate -s 256k files/file
printf written >>files/file
{
    mke2fs -t ext4 -b 4096 -d files disk 16M
    debugfs -wR 'fallocate file 0 31' disk
    e2fsck -fn disk
} &>/dev/null

expected=$(debugfs -R 'cat file' disk 2>/dev/null | tail -c 7)
found=$(cargo run --quiet | tail -c 7 | tr -d '\0')
echo "end of the file: debugfs \"$expected\", ext4-view \"$found\""
[ "$expected" = written ] && [ "$found" != written ]
