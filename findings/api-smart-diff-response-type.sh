#!/bin/bash
# api-smart-diff 1.0.6 classifies a response whose type changes from string to integer as
# non-breaking, although a client that expects the string fails.
#
# Output with Node.js 20:
#   string to integer in a response: non-breaking
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"

npm install --silent --prefix . --ignore-scripts api-smart-diff@1.0.6
class=$(node --input-type=module <<'JS'
import { apiCompare } from "api-smart-diff";
const document = (type) => ({
  openapi: "3.0.3",
  info: { title: "probe", version: "1" },
  paths: { "/a": { get: { responses: { 200: { description: "", content: { "application/json": { schema: { type } } } } } } } },
});
console.log(apiCompare(document("string"), document("integer")).diffs.map((diff) => diff.type).join());
JS
)
echo "string to integer in a response: $class"
[ "$class" = non-breaking ]
