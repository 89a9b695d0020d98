// Compares the benchmark results of two revisions, and fails if the second is clearly worse.
//
//   node bench-compare.mjs OLD_DIR NEW_DIR TOLERANCE_PERCENT
//
// Each directory holds the JSON Lines files of one or more runs.

import { readdirSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath } from "node:url";

// Other units, such as counts and percentages, do not say which direction is better.
const LOWER_IS_BETTER = ["ns", "us", "ms", "s", "ms/min", "s/min", "B", "bytes", "MiB", "% of a CPU"];
const HIGHER_IS_BETTER = ["1/s", "Mbit/s"];

function measurements(entries) {
  const found = new Map();
  for (const entry of entries) {
    const sign = LOWER_IS_BETTER.includes(entry.unit) - HIGHER_IS_BETTER.includes(entry.unit);
    if (!entry.system.startsWith("novacron") || sign === 0 || entry.value === null) continue;
    const parameters = Object.entries(entry.case).map(([key, value]) => `${key}=${value}`);
    const name = `${entry.system} ${entry.metric} [${entry.unit}] ${parameters.sort().join(" ")}`;
    found.set(name, { sign, values: [...(found.get(name)?.values ?? []), entry.value] });
  }
  return found;
}

function median(values) {
  const sorted = [...values].sort((a, b) => a - b);
  return (sorted[(sorted.length - 1) >> 1] + sorted[sorted.length >> 1]) / 2;
}

/**
 * Returns a row for each of NovaCron's old measurements, with the status `ok`, `missing` or `WORSE`.
 *
 * `WORSE` means that the median is worse by more than `tolerancePercent`, and that every new run is
 * worse than every old one. Throws if the revisions have no measurement in common.
 */
export function compare(oldEntries, newEntries, tolerancePercent) {
  const current = measurements(newEntries);
  const rows = [...measurements(oldEntries)].map(([name, { sign, values }]) => {
    const old = median(values);
    if (!current.has(name)) return { name, old, status: "missing" };
    const runs = current.get(name).values;
    const now = median(runs);
    const isLarge = sign * (now - old) > (Math.abs(old) * tolerancePercent) / 100;
    const isConsistent = runs.every((run) => values.every((value) => sign * (run - value) > 0));
    return { name, old, now, status: isLarge && isConsistent ? "WORSE" : "ok" };
  });
  if (rows.every((row) => row.status === "missing")) throw new Error("the revisions have no measurement in common");
  return rows;
}

function main(oldDir, newDir, tolerance) {
  if (!(Number(tolerance) >= 0)) throw new Error("usage: bench-compare.mjs OLD_DIR NEW_DIR TOLERANCE_PERCENT");
  const read = (dir) =>
    readdirSync(dir)
      .flatMap((file) => readFileSync(join(dir, file), "utf8").split("\n"))
      .filter(Boolean)
      .map((line) => JSON.parse(line));
  const rows = compare(read(oldDir), read(newDir), Number(tolerance));
  const cell = (value) => (value?.toFixed(3) ?? "-").padStart(16);
  for (const { name, old, now, status } of rows) console.log(status.padEnd(7), cell(old), cell(now), name);
  const worse = rows.filter((row) => row.status === "WORSE").length;
  console.log(`${worse} of ${rows.length} measurements are worse by more than ${tolerance} %`);
  process.exitCode = worse > 0 ? 1 : 0;
}

if (process.argv[1] === fileURLToPath(import.meta.url)) main(...process.argv.slice(2));
