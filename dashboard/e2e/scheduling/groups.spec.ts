// Instance groups.

import { expect, expectAccessible, test } from "../harness";

test("a group is created, updated and deleted", { tag: "@long" }, async ({ admin }) => {
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  await admin.goto("/groups");
  await admin.getByRole("link", { name: "Create group" }).click();
  await field("Name").fill("workers");
  await field("Image").selectOption({ label: "shell" });
  await field("Memory unit").selectOption("MiB");
  await field("Memory").fill("128");
  await field("Instances").fill("1");
  await field("Healthy after (s)").fill("0");
  await field("Delete the disks of removed instances").check();
  await field("Scale with the load").check();
  await field("Maximum instances").fill("1");
  await expectAccessible(admin);
  await admin.getByRole("button", { name: "Create group" }).click();
  await expect(admin.getByRole("row", { name: "workers-1" })).toContainText("healthy");
  await expect(admin.getByText("1 to 1, at 60 % CPU")).toBeVisible();
  await expectAccessible(admin);

  await admin.getByRole("link", { name: "Edit group" }).click();
  await field("Memory").fill("160");
  await expect(admin.getByText("Saving starts a rolling update")).toBeVisible();
  await admin.getByRole("button", { name: "Save" }).click();
  await expect(admin.getByRole("row", { name: "workers-2" })).toContainText("healthy");

  await admin.goto("/groups");
  await admin.getByRole("button", { name: "Actions for workers" }).click();
  await admin.getByRole("menuitem", { name: "Delete" }).click();
  await admin.getByLabel("Type workers to confirm").fill("workers");
  await admin.getByRole("button", { name: "Delete", exact: true }).click();
  await expect(admin.getByText("No instance groups")).toBeVisible();
});
