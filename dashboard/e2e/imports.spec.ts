// Import sources, and the wizard that lists their VMs.

import { expect, expectAccessible, test } from "./harness";

test("the wizard says why a source is unreachable", async ({ admin, fleet, errors }) => {
  errors.allow(/status of 409/);
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  const click = (name: string) => admin.getByRole("button", { name, exact: true }).click();
  const choose = async (name: string) => {
    await click("Actions for old-vcenter");
    await admin.getByRole("menuitem", { name }).click();
  };
  await fleet.cli("secret create old-vcenter -f -", "unused");
  await admin.goto("/imports");
  await click("Add source");
  await field("Name").fill("old-vcenter");
  await field("Kind").selectOption("libvirt");
  await expect(field("SSH host keys")).toBeVisible();
  await field("Kind").selectOption("vsphere");
  await expect(field("SSH host keys")).toBeHidden();
  await field("Address").fill("127.0.0.1:1");
  await field("Site").fill("central");
  await field("Secret").fill("old-vcenter");
  await expectAccessible(admin);
  await click("Save");

  await choose("Import VMs");
  await expect(field("Source")).toHaveValue("old-vcenter");
  await expect(admin.getByRole("main")).toContainText("cannot reach 127.0.0.1:1");
  await expectAccessible(admin);

  await click("Cancel");
  await choose("Delete");
  await click("Delete");
  await expect(admin.getByText("No import sources")).toBeVisible();
  await fleet.cli("secret delete old-vcenter");
});
