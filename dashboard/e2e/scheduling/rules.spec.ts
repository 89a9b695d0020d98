// Host groups, scheduling policies, taints and placement rules.

import { expect, expectAccessible, test } from "../harness";

test("groups, policies, taints and rules are saved", { tag: "@long" }, async ({ admin, fleet }) => {
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  const click = (name: string) => admin.getByRole("button", { name, exact: true }).click();
  await admin.goto("/scheduling/host-groups");
  await click("Create host group");
  await field("Name").fill("dense");
  await field("Host labels").fill("class=dense");
  await field("Memory overcommit (%)").fill("150");
  await admin.getByText("Prices and power", { exact: true }).click();
  await field("Hourly price per vCPU").fill("0.02");
  await expectAccessible(admin);
  await click("Save");
  await expect(admin.getByRole("row", { name: "dense" })).toContainText("class=dense");
  await click("Actions for dense");
  await admin.getByRole("menuitem", { name: "Delete" }).click();
  await click("Delete host group");
  await expect(admin.getByRole("dialog")).toBeHidden();
  await expect(admin.getByRole("row", { name: "dense" })).toBeHidden();

  await admin.goto("/scheduling/policies");
  await click("Create policy");
  await field("Name").fill("batch");
  await field("Strategy").selectOption("pack");
  await field("Weight of image locality").fill("7");
  await click("Save");
  await expect(admin.getByRole("row", { name: "batch" })).toContainText(/pack.*image 7/);
  await expectAccessible(admin);

  await admin.goto("/hosts/h1");
  await click("More actions");
  await admin.getByRole("menuitem", { name: "Edit taints" }).click();
  await click("Add taint");
  await field("Key").fill("legacy");
  await field("Soft").check();
  await click("Save");
  await expect(admin.getByText("legacy (soft)")).toBeVisible();
  await fleet.cli("host untaint h1 legacy");

  await admin.goto("/vms/new?project=default&image=shell");
  await field("Name").fill("ruled");
  await field("Memory unit").selectOption("MiB");
  await field("Memory").fill("128");
  await field("Labels").fill("app=ruled");
  await admin.getByText("Scheduling rules").click();
  await click("Add anti-affinity rule");
  await field("Scheduling policy").fill("batch");
  await expectAccessible(admin);
  await click("Create VM");
  await expect(admin).toHaveURL(/vms\/default\/ruled/);
  expect(await fleet.json("vm show ruled")).toMatchObject({
    spec: { placement: { policy: "batch", anti_affinity: [{ selector: { app: "ruled" } }] } },
  });
  await admin.goto("/vms");
  await fleet.cli("vm delete ruled");
  await fleet.cli("delete scheduling-policy batch");
});
