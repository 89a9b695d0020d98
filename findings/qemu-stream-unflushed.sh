#!/bin/bash
# When `block-stream` (libvirt's block pull) completes, QEMU has removed the backing file from the
# qcow2 header, but the L2 tables for the copied data are only in its memory. Until the next flush,
# the file reads as zeros where it had the backing file's data before, and it would stay that way
# if the host lost power. An idle guest never causes that flush.
#
# Needs qemu-system-x86_64 and qemu-img. Output with QEMU 10.0.2:
#   before the job: Images are identical.
#   after the job: Content mismatch at offset 0!
#   after a flush: Images are identical.
set -euo pipefail
dir=$(mktemp -d)
trap 'jobs -p | xargs -r kill; rm -rf "$dir"' EXIT
cd "$dir"

head -c 4M /dev/urandom >base.raw
qemu-img create -q -f qcow2 -F raw -b base.raw top.qcow2
coproc timeout 120 qemu-system-x86_64 -nodefaults -display none -qmp stdio \
    -blockdev qcow2,node-name=top,file.driver=file,file.filename=top.qcow2 \
    -device virtio-blk,drive=top

# Sends QMP command $1 with arguments $2, and waits for a line that contains $3.
qmp() {
    local line=
    echo "{\"execute\": \"$1\", \"arguments\": $2}" >&"${COPROC[1]}"
    until [[ $line == *"$3"* ]]; do read -r line <&"${COPROC[0]}"; done
}
expect() {
    result=$(qemu-img compare -U top.qcow2 base.raw || true)
    echo "$1: $result"
    [[ $result == *"$2"* ]]
}
qmp qmp_capabilities '{}' return
expect "before the job" identical
qmp block-stream '{"job-id": "pull", "device": "top"}' BLOCK_JOB_COMPLETED
expect "after the job" mismatch
qmp human-monitor-command '{"command-line": "qemu-io top flush"}' '"return": ""'
expect "after a flush" identical
