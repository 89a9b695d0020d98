// Backup repositories.

import { expect, expectAccessible, test } from "../harness";

test("a repository is created, corrected and deleted", { tag: "@long" }, async ({
  admin,
  fleet,
  confirmLogin,
}) => {
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  const press = (name: string) => admin.getByRole("button", { name, exact: true }).click();
  const choose = async (name: string) => {
    await press("Actions for second");
    await admin.getByRole("menuitem", { name }).click();
  };
  const row = admin.getByRole("row", { name: "second" });
  await admin.goto("/backups/repositories");
  const path = await admin.getByRole("cell", { name: /^\/.*\/backups$/ }).innerText();

  await press("Create repository");
  await field("Name").fill("second");
  await field("Type").selectOption("S3");
  await expectAccessible(admin);
  await field("Type").selectOption("Directory");
  await field("Path").fill(path);
  await field("Keep daily").fill("7");
  await press("Save");
  await expect(row).toContainText("check failed");
  await choose("Show results");
  await expect(admin.getByRole("dialog")).toContainText("already exists");
  await press("Done");

  await choose("Edit");
  await field("Path").fill(`${path}-2`);
  await press("Save");
  await choose("Check");
  await expect(row).toContainText("ready");
  await expect(row).toContainText("7 daily");
  await choose("Export key");
  await confirmLogin(admin, fleet.password);
  await expect(admin.getByRole("dialog")).toContainText(/[0-9a-f]{64}/);
  await press("Done");

  await choose("Delete");
  await field("Type second to confirm").fill("second");
  await press("Delete");
  await expect(row).toHaveCount(0);
});
