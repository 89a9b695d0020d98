// Runs the programs and scripts that control a test fleet.

import { execFile } from "node:child_process";
import { resolve } from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";

/** Resolves a path relative to the root of the repository. */
export function repositoryPath(path: string): string {
  return resolve(fileURLToPath(new URL("../../..", import.meta.url)), path);
}

/** Directory of the programs under test. */
export const BIN_DIR = repositoryPath(process.env.NOVACRON_BIN_DIR ?? "target/debug");

/** Runs a command as root and returns its output. Rejects with its stderr if it fails. */
export async function runAsRoot(command: string[], input = ""): Promise<string> {
  // An empty environment keeps NOVACRON_* variables from configuring the programs under test.
  const uid = process.getuid?.();
  const variables = [`PATH=${process.env.PATH}:/usr/sbin:/sbin`, "HOME=/root", `SUDO_UID=${uid}`];
  const args = ["env", "-i", ...variables, ...command];
  const running = promisify(execFile)(uid === 0 ? "env" : "sudo", args, { maxBuffer: 1 << 26 });
  running.child.stdin?.end(input || undefined);
  return (await running).stdout;
}

/** Runs a script from tests/scripts/lab as root. */
export function labScript(name: string, ...args: string[]): Promise<string> {
  return runAsRoot([repositoryPath(`tests/scripts/lab/${name}`), ...args]);
}
