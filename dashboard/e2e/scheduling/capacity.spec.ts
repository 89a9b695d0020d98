// Failover capacity, what-if and usage, in the dashboard and the CLI.

import { writeFileSync } from "node:fs";
import { expect, expectAccessible, test } from "../harness";

const MANIFESTS = `kind: scheduling-policy
name: default
spec: { n_plus_one: true }
---
kind: host-group
name: priced
spec: { prices: { vcpu_hour: "0.5" } }
`;

test("an HA VM has a standby host and a cost", { tag: "@long" }, async ({ admin, fleet }, info) => {
  writeFileSync(info.outputPath("capacity.yaml"), MANIFESTS);
  await fleet.cli(`apply -f ${info.outputPath("capacity.yaml")}`);
  try {
    await fleet.createVm("with-ha", "--ha=recreate", "--across-sites");
    const { host } = await fleet.json<{ host: { name: string } }>("vm show with-ha");
    await admin.goto("/scheduling/capacity");
    await expect(admin.getByText("Capacity is reserved for 1 of 1 HA VM")).toBeVisible();
    await admin.getByLabel("Failed host").fill(host.name);
    await admin.getByLabel("Add VMs like").fill("with-ha");
    await admin.getByLabel("Number of VMs").fill("1");
    await admin.getByRole("button", { name: "Simulate" }).click();
    await expect(admin.getByRole("row", { name: /with-ha/ })).toContainText("Restarts on h");
    await expect(admin.getByText("0.50 per hour, 365.00 per month")).toBeVisible();
    await expectAccessible(admin);
    await admin.getByRole("link", { name: "Usage and cost" }).click();
    const monthly = admin.getByRole("row", { name: /default/ }).getByRole("cell");
    await expect(monthly.last()).toHaveText(/^[1-9]/);
    await expectAccessible(admin);

    expect(await fleet.cli("ha capacity")).toContain("1 of 1 HA VM(s) have a standby host");
    const report = await fleet.cli(`what-if --host ${host.name} --add 1 --like with-ha`);
    expect(report).toMatch(/1 VM\(s\) restart.*1 of 1 VM\(s\) fit/s);
    await expect(fleet.cli("what-if --add 1000 --like with-ha --exit-code")).rejects.toThrow();
    expect(await fleet.cli("usage --all-projects")).toMatch(/COST.*default.*shop/s);
  } finally {
    await fleet.cli("delete scheduling-policy default");
    await fleet.cli("delete host-group priced");
    await fleet.cli("vm delete with-ha");
  }
});
