#!/bin/bash
# Fuzzes each decoder for FUZZ_SECONDS (default 60), seeded with the golden encodings.
# `tests/fuzz/run.sh call join` runs only those targets. A crash saves its input in
# tests/fuzz/artifacts/<target>/ and makes the script fail.
set -euo pipefail
cd "$(dirname "$0")"

FUZZ_SECONDS=${FUZZ_SECONDS:-60}
export PATH="$PATH:${CARGO_HOME:-$HOME/.cargo}/bin"
# The sanitizer flags are unstable, but the stable compiler ships the runtime.
export RUSTC_BOOTSTRAP=1

if ! command -v cargo-fuzz >/dev/null; then
    echo "fuzz: building cargo-fuzz (under a minute)" >&2
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 cargo install --quiet --locked cargo-fuzz
fi

../../packaging/setup.sh build fuzz

PROTOCOL=../../protocol/tests/it/snapshots/it__golden__
CORE=../../controlplane/core/tests/it/snapshots/it__golden__

# Writes one corpus file for each line of a golden snapshot that matches `pattern`.
seed() {
    local target=$1 snapshot=$2 pattern=$3
    mkdir -p "corpus/$target"
    perl -ne '
        BEGIN { ($dir, $pattern) = splice(@ARGV, 0, 2) }
        next unless m{^($pattern)[^ ]*: ([0-9a-f]+)$};
        my ($name, $hex) = (m{^([^:]+): ([0-9a-f]+)$});
        $name =~ tr{/}{-};
        open(my $out, ">", "$dir/golden-$name") or die "$dir: $!";
        print $out pack("H*", $hex);
    ' "corpus/$target" "$pattern" "$snapshot.snap"
}

seed frames "${PROTOCOL}envelopes" frame
seed hello "${PROTOCOL}hello" '(hello|hello-response|certificate-update)/'
seed join "${PROTOCOL}join" 'join-(request|response)/'
seed agent "${PROTOCOL}agent" '(from-agent|to-agent)/'
seed member "${PROTOCOL}member" from-member/
seed call "${PROTOCOL}call" '(request|response)/'
seed telemetry "${PROTOCOL}telemetry" telemetry/
seed record "${PROTOCOL}envelopes" record
seed record "${PROTOCOL}agent" desired/
seed tagged "${PROTOCOL}tagged" '(vm-spec|desired|inventory)/'
seed manifest "${PROTOCOL}manifest" bytes
seed command "${CORE}log_entry_has_not_changed" '(plain|once)'
mkdir -p corpus/join_token corpus/snapshot corpus/page_token
grep -Eho 'novacron(-peer)?1\..*' ../../protocol/tests/it/snapshots/it__golden__join_token.snap |
    while read -r text; do printf %s "$text" >"corpus/join_token/golden-${#text}"; done

# Small HDE inputs. The first byte selects the decoder.
mkdir -p corpus/hde
printf '\0\1\0\1\5\0\0\0hello\0\5\0\0\0\0\0\0\0' >corpus/hde/raw
printf '\1\1\1\2\0\4\0\0\7\0\0\4\0\0\0\0\0\0' >corpus/hde/fill
printf '\0\1\0\5\4\0\0\0\1\0\0\0\0\0\0\0\0\4\0\0\0\0\0\0\0' >corpus/hde/copy
printf '\3\0\0\0\0' >corpus/hde/samples

mkdir -p corpus/descriptor
cp ../../storage/import/tests/sample.{ovf,vmx} corpus/descriptor
printf 'RW 2048 FLAT "a.vmdk" 0\nRW 2048 SPARSE "b.vmdk"\n' >corpus/descriptor/vmdk

# A backup archive with valid tar headers.
mkdir -p corpus/backup
(cd "$(mktemp -d)" && printf '{"format":1}' >about.json && : >authority.pem && : >state && : >log &&
    tar --format=ustar -c about.json authority.pem state log) >corpus/backup/headers

# Cargo keeps the versions in this file, so the targets use the same libraries as the programs.
cp ../../Cargo.lock .
mapfile -t targets < <([ $# -gt 0 ] && printf '%s\n' "$@" || cargo fuzz list --fuzz-dir .)
for target in "${@:-}"; do cargo fuzz build --fuzz-dir . ${target:+"$target"} >&2; done

failed=()
for target in "${targets[@]}"; do
    log=$(mktemp)
    echo "fuzz: $target for $FUZZ_SECONDS s"
    if cargo fuzz run --fuzz-dir . "$target" -- \
        -max_total_time="$FUZZ_SECONDS" -rss_limit_mb=2048 -timeout=10 -max_len=65536 \
        -print_final_stats=1 >"$log" 2>&1; then
        awk '/^stat::number_of_executed_units/ { runs = $2 } /cov: / { cov = $4 }
            END { printf "      %d inputs, %s edges, no crash\n", runs, cov }' "$log"
    else
        failed+=("$target")
        # Progress lines start with a number sign and a count.
        grep -Ev '^#[0-9]+' "$log"
    fi
    rm -f "$log"
done

if [ ${#failed[@]} -gt 0 ]; then
    echo "fuzz: FAILED: ${failed[*]}" >&2
    exit 1
fi
echo "fuzz: ${#targets[@]} targets, $FUZZ_SECONDS s each, no crash"
