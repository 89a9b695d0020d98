// Finds changes to the golden encodings and the OpenAPI document that break an earlier release.
//
//   node compatibility.mjs REVISION
//
// Run from the root of the repository. docs/reference/compatibility.md states the rules.

import { execFileSync } from "node:child_process";
import { existsSync, readFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { isDeepStrictEqual } from "node:util";
import { apiCompare } from "api-smart-diff";
import { Decoder } from "cbor-x";

const GOLDEN = /^(protocol|controlplane\/core)\/tests\/it\/snapshots\/it__golden__.*\.snap$/;
const OPENAPI = "docs/openapi.json";
/** Golden files of the messages between daemons. */
const MESSAGES = /^protocol\/.*__(agent|call|envelopes|hello|join|member|telemetry)\.snap$/;
/** Keywords of JSON Schema that limit the values of a field, as opposed to its presence or type. */
const CONSTRAINT = /^((min|max)(imum|Length|Items|Properties)|pattern|format|uniqueItems|propertyNames|additionalProperties|not)$/;

/** The upgrade from 0.2 stops all daemons, and that release's schemas omit bounds that its server enforces. */
const isFirstRelease = (document) => document.info.version.startsWith("0.2.");

/** Decodes `bytes` if they are exactly one CBOR map. */
function cborMap(bytes) {
  try {
    const value = new Decoder({ mapsAsObjects: false, useRecords: false }).decode(bytes);
    return value instanceof Map ? value : undefined;
  } catch {
    return undefined;
  }
}

/** Reads a CBOR map that bincode embedded as a byte string: a variable-length size, then the bytes. */
function embeddedMap(bytes, at) {
  const width = bytes[at] < 251 ? 0 : { 251: 2, 252: 4 }[bytes[at]];
  const start = at + 1 + width;
  if (!(start < bytes.length)) return undefined;
  const end = start + (width ? bytes.readUIntLE(at + 1, width) : bytes[at]);
  const map = end <= bytes.length && cborMap(bytes.subarray(start, end));
  return map ? { map, rest: bytes.subarray(end) } : undefined;
}

/** Whether `now` equals `old`, apart from fields added to CBOR maps at any depth. */
function onlyAddsFields(old, now) {
  if (isDeepStrictEqual(old, now)) return true;
  if (old instanceof Map && now instanceof Map) {
    const find = (key) => [...now].find(([other]) => isDeepStrictEqual(key, other))?.[1];
    return [...old].every(([key, value]) => onlyAddsFields(value, find(key)));
  }
  if (Array.isArray(old) && Array.isArray(now)) {
    return old.length === now.length && old.every((item, index) => onlyAddsFields(item, now[index]));
  }
  if (!Buffer.isBuffer(old) || !Buffer.isBuffer(now)) return false;
  if (cborMap(old)) return onlyAddsFields(cborMap(old), cborMap(now));
  // Positional bytes must be equal up to an embedded map.
  for (let at = 0; at < old.length; at++) {
    const [before, after] = [embeddedMap(old, at), embeddedMap(now, at)];
    if (before && after && onlyAddsFields(before.map, after.map) && onlyAddsFields(before.rest, after.rest)) return true;
    if (old[at] !== now[at]) break;
  }
  return false;
}

/** Lists the paths of all field names in a CBOR value. */
function fieldPaths(value, path = "") {
  if (Array.isArray(value)) return value.flatMap((item) => fieldPaths(item, path));
  if (!(value instanceof Map)) return [];
  return [...value].flatMap(([key, item]) => {
    const inner = `${path}/${typeof key === "string" ? key : "*"}`;
    return [inner, ...fieldPaths(item, inner)];
  });
}

/** Returns the incompatible changes between two versions of a golden file. */
export function goldenBreaks(oldText, newText) {
  const lines = (text) => text.replace(/^---\n.*?\n---\n/s, "").split("\n").filter(Boolean);
  const [old, now] = [lines(oldText), lines(newText)];
  const isHex = (text) => /^([0-9a-f]{2})+$/.test(text);

  // A file without sample names is one Raft snapshot. Its sample cluster grows with each new kind of
  // resource, so only its field names are compared.
  if (old.every(isHex)) {
    const [before, after] = [old, now].map((hex) => new Set(fieldPaths(cborMap(Buffer.from(hex.join(""), "hex")))));
    if (before.size === 0) return ["the released snapshot is not a CBOR map"];
    return [...before].filter((path) => !after.has(path)).map((path) => `field ${path} was removed`);
  }

  const value = (text) => (isHex(text) ? Buffer.from(text, "hex") : text);
  const samples = now.map((line) => line.split(": "));
  return old.flatMap((line) => {
    const [name, encoded] = line.split(": ");
    const candidates = samples.filter(([other]) => other === name);
    if (candidates.some(([, other]) => onlyAddsFields(value(encoded), value(other)))) return [];
    return [`${name} ${candidates.length > 0 ? "is encoded differently" : "was removed"}`];
  });
}

/** Applies the policy where it differs from the classification of api-smart-diff. */
function isBreaking({ action, path, type, before, after }, mayStateBounds) {
  // A change to a shared schema is reported again for each operation that uses it.
  if (path[0] !== "paths") return false;
  const parent = path.at(-2);
  const isResponse = path[3] === "responses";
  if (action === "remove" && parent === "properties") return true;
  // The library accepts a changed type in a response (findings/api-smart-diff-response-type.sh).
  if (action === "replace" && path.at(-1) === "type") {
    const [sent, accepted] = isResponse ? [after, before] : [before, after];
    return [sent].flat().some((name) => ![accepted].flat().includes(name));
  }
  if (CONSTRAINT.test(path.at(-1)) && parent !== "properties") {
    // Clients must tolerate unknown values in a response. A request without a constraint accepts more.
    if (isResponse || action === "remove" || mayStateBounds) return false;
  }
  // A schema that had no type gains the one that the server has always required.
  if (mayStateBounds && action === "add" && path.at(-1) === "type" && parent !== "properties") return false;
  if (action === "add" && path[3] === "parameters" && path.length <= 5) return [after].flat().some((added) => added.required);
  // Clients must accept new enum values and variants, but not a new null.
  if (action === "add" && isResponse && ["enum", "oneOf"].includes(parent)) return after?.type === "null";
  return type === "breaking";
}

/** Gives scalar fields one spelling: inline instead of a reference in a `oneOf`, and without a default of null. */
function normalized(document) {
  return JSON.parse(JSON.stringify(document), (key, schema) => {
    if (key === "default" && schema === null) return undefined;
    if (!Array.isArray(schema?.oneOf)) return schema;
    const { oneOf, ...rest } = schema;
    const choices = oneOf.filter((choice) => choice.type !== "null");
    const named = choices.length === 1 && document.components.schemas[choices[0].$ref?.split("/").at(-1)];
    if (!["string", "integer", "number", "boolean"].includes(named?.type)) return schema;
    return { ...rest, ...named, type: oneOf.length > 1 ? [named.type, "null"] : named.type };
  });
}

/** Returns the changes between two OpenAPI documents that break existing clients. */
export function apiBreaks(old, now) {
  const { diffs } = apiCompare(normalized(old), normalized(now));
  return diffs.filter((diff) => isBreaking(diff, isFirstRelease(old))).map((diff) => `${diff.action} ${diff.path.join(" ")}`);
}

function main(revision) {
  const git = (...words) => execFileSync("git", words, { encoding: "utf8", maxBuffer: 1 << 28 });
  const upgradeRolls = !isFirstRelease(JSON.parse(git("show", `${revision}:${OPENAPI}`)));
  const files = git("ls-tree", "-r", "--name-only", revision).split("\n");
  const golden = files.filter((path) => GOLDEN.test(path) && (upgradeRolls || !MESSAGES.test(path)));
  if (golden.length === 0) throw new Error(`${revision} has no golden files`);
  const breaks = [...golden, OPENAPI].flatMap((path) => {
    if (!existsSync(path)) return [`${path} was removed`];
    const [old, now] = [git("show", `${revision}:${path}`), readFileSync(path, "utf8")];
    const found = path === OPENAPI ? apiBreaks(JSON.parse(old), JSON.parse(now)) : goldenBreaks(old, now);
    return found.map((change) => `${path}: ${change}`);
  });
  for (const line of breaks) console.log(line);
  console.log(`${breaks.length} incompatible changes since ${revision}, in ${golden.length} golden files and the API`);
  process.exitCode = breaks.length > 0 ? 1 : 0;
}

if (process.argv[1] === fileURLToPath(import.meta.url)) main(process.argv[2]);
