// Managed networks, their addresses and port forwards.

import { expect, expectAccessible, test } from "./harness";

test("a VM gets its reserved address from a new network", { tag: "@long" }, async ({
  admin,
  fleet,
}) => {
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  const click = (name: string) => admin.getByRole("button", { name, exact: true }).click();
  await admin.goto("/networks");
  await click("Create network");
  await field("Name").fill("apps");
  await field("Prefix").fill("10.20.0.0/24");
  await click("Add reservation");
  await field("Address").fill("10.20.0.80");
  await field("VM").fill("wired");
  await click("Add port forward");
  await field("VM").last().fill("wired");
  await expectAccessible(admin);
  await click("Save");
  await expect(admin.getByRole("row", { name: "apps" })).toContainText("VXLAN with NAT");

  await admin.goto("/vms/new?project=default&image=shell");
  await field("Name").fill("wired");
  await field("Managed network").selectOption("apps");
  await click("Create VM");
  await expect(admin).toHaveURL(/vms\/default\/wired/);
  await admin.goto("/networks/apps");
  await expect(admin.getByRole("row", { name: "wired" })).toContainText("10.20.0.80");
  await click("Edit");
  await field("Guest port").fill("443");
  await click("Save");
  await expect(admin.getByText("forwarded to default/wired:443")).toBeVisible();
  await expectAccessible(admin);

  await admin.goto("/networks");
  await click("Actions for apps");
  await admin.getByRole("menuitem", { name: "Delete" }).click();
  const users = admin.getByRole("list", { name: "Used by" });
  await expect(users).toContainText("default/wired");
  await fleet.cli("vm delete wired");
  await expect(users).toBeHidden();
  await click("Delete network");
  await expect(admin.getByRole("dialog")).toBeHidden();
  await expect(admin.getByRole("row", { name: "apps" })).toBeHidden();
});
