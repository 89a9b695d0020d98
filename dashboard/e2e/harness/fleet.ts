// Controls the fleet that tests/scripts/lab/up.sh started: members m1 to m3 and hosts h1 to h3.

import { readFileSync } from "node:fs";
import { expect } from "@playwright/test";
import { BIN_DIR, labScript, repositoryPath, runAsRoot } from "./process";

const LABS_DIR = "/var/tmp/novacron-lab";
/** Name of the lab. */
export const FLEET_NAME = process.env.NOVACRON_FLEET ?? "browser";
/** Directory with the lab's state and logs. */
export const FLEET_DIR = `${LABS_DIR}/${FLEET_NAME}`;

/** One test's handle on a lab, by default the shared fleet. */
export class Fleet {
  readonly name: string;
  readonly dir: string;
  /** Path of a 20 MiB raw disk that boots to a shell on both consoles. */
  readonly imageFile = `${FLEET_DIR}/shell.raw`;
  private readonly killed = new Set<string>();

  constructor(name = FLEET_NAME) {
    this.name = name;
    this.dir = `${LABS_DIR}/${name}`;
  }

  /** Password of every test user. */
  get password(): string {
    return this.read("password");
  }

  private read(file: string): string {
    return readFileSync(`${this.dir}/${file}`, "utf8").trim();
  }

  /** Returns the origin at which the browser reaches a member. */
  url(member = "m1"): string {
    const url = this.read("urls").split("\n")[Number(member.slice(1)) - 1];
    if (!url) throw new Error(`the fleet has no member ${member}`);
    return url;
  }

  /** Runs the CLI as administrator. A string is split at spaces. Rejects if the command fails. */
  cli(command: string | string[], input?: string): Promise<string> {
    return runAsRoot([`${this.dir}/novacron`, ...words(command)], input);
  }

  /** Runs the CLI and parses its JSON output. */
  async json<T>(command: string | string[]): Promise<T> {
    return JSON.parse(await this.cli([...words(command), "-o", "json"]));
  }

  /** Creates or updates an object from its manifest. */
  async apply(manifest: { kind: string; name: string; spec: object }): Promise<void> {
    const file = `${this.dir}/manifest.yaml`;
    await runAsRoot(["tee", file], JSON.stringify(manifest));
    await this.cli(["apply", "-f", file]);
  }

  /** Creates a VM with a shell on both consoles. `options` are those of `vm create`. */
  async createVm(name: string, ...options: string[]): Promise<void> {
    const spec = ["--file", `${this.dir}/shell.toml`];
    await this.cli(["vm", "create", name, ...spec, ...options]);
  }

  /** Waits until a VM's serial log contains `text`, by default the first line of its shell. */
  async waitForSerial(
    vm: string,
    { project = "default", text = "NOVACRON SHELL READY" } = {},
  ): Promise<void> {
    await expect(async () => {
      expect(await this.cli(`vm console ${vm} --project ${project} --tail 65536`)).toContain(text);
    }).toPass({ timeout: 600_000 });
  }

  /** Waits until a running member is the leader, and returns its name. */
  async leader(): Promise<string> {
    let name = "";
    await expect(async () => {
      name = (await this.json<{ leader: { name: string } }>("cluster status")).leader.name;
      expect(this.killed).not.toContain(name);
    }).toPass({ timeout: 120_000 });
    return name;
  }

  /** Kills the leader with SIGKILL and returns its name. */
  async killLeader(): Promise<string> {
    const member = await this.leader();
    await labScript("member.sh", "kill", this.name, member);
    this.killed.add(member);
    return member;
  }

  /** Starts the killed members and waits until they serve requests. Also runs after each test. */
  async restartKilled(): Promise<void> {
    for (const member of this.killed) await labScript("member.sh", "start", this.name, member);
    for (const member of this.killed) {
      const endpoint = `https://10.77.0.1${member.slice(1)}:7411`;
      await expect(() => this.cli(`--endpoint ${endpoint} host list`)).toPass({ timeout: 120_000 });
    }
    this.killed.clear();
  }

  /** Saves the logs as target/NAME-fleet.log, and removes the lab. */
  async takeDown(): Promise<void> {
    const logs = repositoryPath(`target/${this.name}-fleet.log`);
    try {
      await runAsRoot(["sh", "-c", 'tail -n +1 "$0"/*/*.log >"$1"', this.dir, logs]);
    } finally {
      await runAsRoot([`${BIN_DIR}/novacron-lab`, "down", this.name]);
    }
  }
}

function words(command: string | string[]): string[] {
  return typeof command === "string" ? command.split(" ") : command;
}
