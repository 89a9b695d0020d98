#!/bin/bash
# Runs every `sh` block of docs/tutorial.md in one shell, as an ordinary user with sudo.
#
# `make tutorial-test` starts this in a Debian container without a network. Two commands therefore have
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
    qemu-img convert -f raw -O qcow2 /novacron-test/guest/disk.raw "$3"
}

useradd --create-home --shell /bin/bash reader
echo 'reader ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/reader
echo "127.0.1.1 $(hostname)" >>/etc/hosts
{
    declare -f make curl
    awk '/^```/ { inside = $0 == "```sh"; next }
         inside { print; next }
         sub(/^## /, "") { print "echo \"step: " $0 "\"" }' tutorial.md
} >commands.sh

runuser --login reader --command 'bash -eux /novacron-test/commands.sh' | tee output
# The guest prints its hostname on a line of its own only through the SSH login.
grep -qx web-1 output
echo PASSED
