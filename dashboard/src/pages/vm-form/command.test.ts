// Runs the generated command in a shell, with a function that prints the CLI's arguments.

import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { expect, onTestFinished, test } from "vitest";
import { parse } from "yaml";
import { createCommand } from "./command";

test("shell syntax in a value reaches the CLI unchanged", () => {
  const cwd = mkdtempSync(`${tmpdir()}/vm-command-`);
  onTestFinished(() => rmSync(cwd, { recursive: true }));
  const cloud_init = { user_data: "cat <<EOF\n$HOME\nEOF\necho done\n" };
  const spec = { cpus: 2, memory: 1536 * 2 ** 20, labels: { note: "'$(id)" }, cloud_init };
  const command = createCommand({ name: "web", spec, start: "leave-stopped" }, "shop");
  const output = execFileSync("sh", ["-c", `novacron() { echo "$@"; }\n${command}`], { cwd });
  expect(String(output)).toBe(
    "vm create web --project shop --cpus 2 --memory 1536MiB --label note='$(id) --file web.spec.yaml --stopped\n",
  );
  expect(parse(readFileSync(`${cwd}/web.spec.yaml`, "utf8"))).toEqual({ cloud_init });
});
