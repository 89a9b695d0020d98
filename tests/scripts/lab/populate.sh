#!/bin/bash
# Fills a lab with examples for the demo and the screenshots: projects, guests under varying load,
# a volume, a snapshot and a migration.
#
#   populate.sh CLI GUEST_DIR
set -euo pipefail
cli=$1 guest=$2
load=$(realpath "$(dirname "$0")/../../guest/load")
spec=$(mktemp --suffix=.toml)
trap 'rm -f "$spec"' EXIT

# create NAME TIER DESCRIPTION [OPTION...]
create() {
    printf 'display = "vnc"\ndescription = "%s"\n' "$3" >"$spec"
    "$cli" vm create "$1" --file "$spec" --image shell --cpus 1 --memory 128MiB \
        --label "tier=$2" --user-data "$load" "${@:4}"
}

"$cli" project create analytics --description "Reports and batch jobs" --vms 4 --memory 1GiB
for project in default analytics; do
    "$cli" image show shell --project $project &>/dev/null && continue
    "$cli" image import shell --project $project --disk "$guest/blank.raw" \
        --kernel "$guest/vmlinuz" --initrd "$guest/initrd.img" \
        --cmdline "$(cat "$guest/cmdline") shell=1"
done
create api-1 web "Order API" --label env=production
create api-2 web "Order API" --label env=production
create orders-db database "Order database" --label env=production --protect
create api-staging web "Next release of the order API" --label env=staging --stopped
create reports batch "Nightly reports" --label env=production --project analytics

"$cli" volume create archive --size 1GiB --host h1
"$cli" user create monitoring --service --role viewer >/dev/null
"$cli" vm snapshot create api-1 before-upgrade
"$cli" vm migrate api-2
