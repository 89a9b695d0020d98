#!/bin/bash
# Runs every `sh` block of docs/tutorial.md in one shell, as an ordinary user with sudo.
#
# test_tutorial.py starts this on a host without internet access. Two commands therefore have
# stand-ins: `make package` has already run outside, and `curl` yields a locally built Debian image.
set -euo pipefail
cd /novacron-test

make() {
    [ "$*" = package ]
    mkdir -p target
    cp -r /novacron-test/packages target/debian
}

curl() {
    [ "$1 $2" = "-fL -o" ]
    ln -s /novacron-test/debian.qcow2 "$3"
}

useradd --create-home --shell /bin/bash reader
echo 'reader ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/reader
{
    declare -f make curl
    awk '/^```/ { inside = $0 == "```sh"; next }
         inside { print; next }
         sub(/^## /, "") { print "echo \"step: " $0 "\"" }' tutorial.md
} >commands.sh

runuser --login reader --command 'bash -eux /novacron-test/commands.sh' | tee output
