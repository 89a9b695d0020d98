#!/bin/bash
# Checks dependencies against the RustSec database. If the database is unreachable, prints a warning
# and succeeds, so that `make check` works offline.
set -euo pipefail

CARGO=${CARGO:-cargo}

if ! timeout 60 "$CARGO" deny --log-level off fetch db >/dev/null 2>&1; then
    echo "1 check skipped: the RustSec database cannot be reached; run 'make advisories' online" >&2
    exit 0
fi
exec "$CARGO" deny --log-level error check --disable-fetch advisories
