#!/bin/bash
# Tests the packages in target/debian, or in PACKAGES, on stock Debian hosts. Arguments go to pytest.
set -euo pipefail
[ "$(id -u)" = 0 ] || exec sudo --preserve-env=PACKAGES,NOVACRON_SEED,NOVACRON_STEPS "$0" "$@"
cd "$(dirname "$0")/../.."
export PATH=$PATH:/usr/sbin PYTHONDONTWRITEBYTECODE=1

# The tests have no network, so all downloads come first.
for release in trixie bookworm; do tests/hosts/host-image.sh $release; done >/dev/null
tests/hosts/mtty.sh
tests/hosts/nvme-target.sh
tests/hosts/guest-image.sh >/dev/null
packaging/host-image/build.sh >/dev/null
tests/scripts/debian-guest.sh target/lab/debian
exec tests/hosts/isolate.sh /usr/bin/python3 -m pytest -p no:cacheprovider --verbose --tb=short -rfEs --durations=0 \
    --durations-min=10 tests/hosts "$@"
