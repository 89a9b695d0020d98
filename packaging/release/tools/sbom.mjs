// Prints the CycloneDX 1.5 SBOM of one program, or validates SBOMs against the schema.
//
//   node sbom.mjs CRATE RUST_TARGET
//   node sbom.mjs --validate FILE...
//
// Run from the root of the repository. `cargo tree` resolves the features of the one crate, whereas
// `cargo metadata` would also list what only other members of the workspace use.

import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import cdx from "@cyclonedx/cyclonedx-library";
import { PackageURL } from "packageurl-js";
import parseSpdxExpression from "spdx-expression-parse";

const { Contrib, Enums, Models, Serialize, Spec, Validation } = cdx;
const licenses = new Contrib.License.Factories.LicenseFactory(parseSpdxExpression);

function component(ecosystem, name, version, license) {
  const [bare, scope] = name.split("/").reverse();
  const purl = new PackageURL(ecosystem, scope, bare, version).toString();
  const made = new Models.Component(Enums.ComponentType.Library, name, { version, purl, bomRef: purl });
  // Old crates separate alternatives with a slash.
  if (license) made.licenses.add(licenses.makeFromString(license.replace(/ ?\/ ?/g, " OR ")));
  return made;
}

/** Returns the crates that are linked into `crate`, itself first, with their dependencies. */
function crates(crate, target) {
  const features = crate === "novacron-controlplane" ? ["--features=jemalloc"] : [];
  const options = ["--locked", "--edges=normal,no-proc-macro", "--prefix=depth", "--format= {p}|{l}|"];
  const tree = execFileSync("cargo", ["tree", "--package", crate, "--target", target, ...options, ...features]);
  const found = new Map();
  const ancestors = [];
  for (const line of String(tree).trim().split("\n")) {
    const [, depth, name, version, license] = line.match(/^(\d+) (\S+) v([^ |]+).*\|(.*)\|/);
    const id = `${name}@${version}`;
    if (!found.has(id)) found.set(id, component("cargo", name, version, license));
    ancestors[depth] = found.get(id);
    ancestors[depth - 1]?.dependencies.add(found.get(id).bomRef);
  }
  return [...found.values()];
}

/** Returns the npm packages of the dashboard, without its build tools. */
function dashboardPackages() {
  const { packages } = JSON.parse(readFileSync("dashboard/package-lock.json"));
  return Object.entries(packages)
    .filter(([path, entry]) => path && !entry.dev && !entry.devOptional)
    .map(([path, entry]) => component("npm", path.split("node_modules/").at(-1), entry.version, entry.license));
}

function generate(crate, target) {
  const [program, ...libraries] = crates(crate, target);
  program.type = Enums.ComponentType.Application;
  // Agents embed the site page, which is built from the dashboard's packages.
  const embedsDashboard = crate === "novacron-controlplane" || crate.endsWith("-agent");
  for (const embedded of embedsDashboard ? dashboardPackages() : []) {
    program.dependencies.add(embedded.bomRef);
    libraries.push(embedded);
  }
  const bom = new Models.Bom({ components: new Models.ComponentRepository(libraries) });
  bom.metadata.component = program;
  const serializer = new Serialize.JsonSerializer(new Serialize.JSON.Normalize.Factory(Spec.Spec1dot5));
  return serializer.serialize(bom, { sortLists: true, space: 2 });
}

const [first, ...rest] = process.argv.slice(2);
if (first === "--validate" && rest.length > 0) {
  const validator = new Validation.JsonStrictValidator(Spec.Version.v1dot5);
  for (const file of rest) {
    const errors = await validator.validate(readFileSync(file, "utf8"));
    if (errors) {
      console.error(`${file} is not valid CycloneDX:`, errors);
      process.exitCode = 1;
    }
  }
} else if (rest.length === 1) {
  console.log(generate(first, rest[0]));
} else {
  console.error("usage: sbom.mjs CRATE RUST_TARGET, or sbom.mjs --validate FILE...");
  process.exitCode = 2;
}
