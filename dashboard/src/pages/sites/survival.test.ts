import { expect, test } from "vitest";
import type { Schema } from "~/api";
import { failureOutcomes, hostLossAnswer, vmFailover } from "./survival";

type Status = Schema<"SiteStatus">;

const shop: Status = {
  health: "healthy",
  host_count: 2,
  connected: 2,
  vms: 3,
  ha_vms: 3,
  unprotected_vms: 0,
  survives_host_loss: "with-uplink",
  hosts: [],
};

const outcomes = (changes: Partial<Status>) => failureOutcomes({ ...shop, ...changes });
const answers = (changes: Partial<Status>) => outcomes(changes).map((it) => it.label);

test("two hosts survive the loss of the uplink or of a host, but not both", () => {
  expect(answers({})).toEqual(["Yes", "Yes", "No"]);
  expect(outcomes({})[2]?.text).toContain("even after the uplink returns");
});

test("a BMC helps only with a host that is off", () => {
  const changes = { survives_host_loss: "with-uplink-or-bmc" } as const;
  expect(answers(changes)).toEqual(["Yes", "Yes", "Only if it is off"]);
  expect(outcomes(changes)[2]?.text).toContain("BMC has lost power too");
});

test("three hosts survive both, unless a VM needs the control plane", () => {
  expect(answers({ host_count: 3, survives_host_loss: "always" })).toEqual(["Yes", "Yes", "Yes"]);
  expect(outcomes({ host_count: 3 })[2]?.text).toContain("need the control plane to fail over");
});

test("one unprotected VM makes the answer no", () => {
  const changes = { survives_host_loss: "no", unprotected_vms: 1 } as const;
  expect(answers(changes)).toEqual(["Yes", "No", "No"]);
  expect(outcomes(changes)[1]?.text).toBe("1 of 3 HA VMs would not restart without help.");
});

test("no restart is promised for VMs without HA", () => {
  expect(outcomes({ vms: 4 })[1]?.text).toContain("VMs without HA wait for their host");
  expect(answers({ survives_host_loss: "no-ha-vms" })).toEqual(["Yes", "No HA VMs", "No HA VMs"]);
});

test("nothing is promised for an unreachable site", () => {
  const silent = { health: "unreachable", connected: 0, survives_host_loss: "always" } as const;
  expect(outcomes(silent)).toEqual([]);
  expect(hostLossAnswer({ ...shop, ...silent }).label).toBe("Unknown");
});

test("a standby host counts only for a protected HA VM that should be running", () => {
  const vm = { spec: { ha: "restart" }, target: "running", host: { name: "h1" }, standby: "h2" };
  const failover = (changes: object) => vmFailover({ ...vm, ...changes } as never);
  expect(failover({})).toBe("Restarts on h2");
  expect(failover({ standby: undefined })).toBe("Restarts if the uplink is up");
  expect(failover({ unprotected: "it has no replica" })).toBe("Unprotected: it has no replica");
  expect(failover({ target: "stopped" })).toBe("Is not started");
  expect(failover({ spec: {} })).toBe("Waits for the host");
});
