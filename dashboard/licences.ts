// A bundler plugin that writes licences.txt, with the notices of every package in the bundle.

import { readdirSync, readFileSync } from "node:fs";
import type { Plugin } from "vite";

const PACKAGE_FOLDER = /^\/.*\/node_modules\/(@[^/]+\/)?[^/]+/;
const NOTICE_FILE = /(^|\/)(LICEN[CS]E|COPYING|NOTICE|AUTHORS)[^/]*$/;

function notice(folder: string): string {
  const read = (file: string) => readFileSync(`${folder}/${file}`, "utf8").trim();
  const { name, version, license, repository } = JSON.parse(read("package.json"));
  // Subfolders count: noVNC keeps the text of its licence and that of a copied library there.
  const files = readdirSync(folder, { recursive: true, encoding: "utf8" })
    .filter((file) => NOTICE_FILE.test(file) && !file.includes("node_modules/"))
    .sort();
  if (files.length === 0) throw new Error(`the bundled package ${name} has no licence file`);
  const heading = `${name} ${version} (${license})\nSource: ${repository?.url ?? repository ?? "npm"}`;
  return [heading, ...files.map((file) => `--- ${file}\n\n${read(file)}`)].join("\n\n");
}

/** Creates the plugin. The build fails if a bundled package has no licence file. */
export function licences(): Plugin {
  return {
    name: "licences",
    generateBundle(_, bundle) {
      const modules = Object.values(bundle).flatMap((it) =>
        "moduleIds" in it ? it.moduleIds : [],
      );
      const folders = new Set(modules.flatMap((id) => PACKAGE_FOLDER.exec(id)?.[0] ?? []));
      // The byte order mark makes browsers read the file as UTF-8.
      const title = "\uFEFFThe NovaCron dashboard includes the following software and fonts.";
      const parts = [title, ...[...folders].sort().map(notice)];
      const source = `${parts.join(`\n\n${"=".repeat(80)}\n`)}\n`;
      this.emitFile({ type: "asset", fileName: "licences.txt", source });
    },
  };
}
