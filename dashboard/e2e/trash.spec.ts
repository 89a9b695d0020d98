// Undoing a deletion, and the trash page.

import { expect, expectAccessible, test } from "./harness";

test("a deleted VM comes back with Undo and from the trash", async ({ admin: page, fleet }) => {
  await fleet.createVm("mistake", "--stopped");
  const dialog = page.getByRole("dialog");
  const row = page.getByRole("row").filter({ hasText: "mistake" });
  async function choose(path: string, action: string) {
    await page.goto(path);
    await row.getByRole("button", { name: /actions/i }).click();
    await page.getByRole("menuitem", { name: action }).click();
  }
  async function expectBack() {
    await expect.poll(() => fleet.cli("trash list")).not.toContain("mistake");
    await expect.poll(() => fleet.cli("vm list")).toMatch(/mistake +stopped/);
  }

  await choose("/vms", "Delete");
  await dialog.getByLabel("Type mistake to confirm").fill("mistake");
  await dialog.getByRole("button", { name: "Delete" }).click();
  await page.getByRole("button", { name: "Undo" }).click();
  await expectBack();

  await fleet.cli("vm delete mistake");
  await choose("/trash", "Restore");
  await expectAccessible(page);
  await dialog.getByRole("button", { name: "Restore" }).click();
  await expectBack();

  await fleet.cli("vm delete mistake");
  await choose("/trash", "Purge");
  await dialog.getByLabel("Type mistake to confirm").fill("mistake");
  await dialog.getByRole("button", { name: "Purge" }).click();
  await expect(row).toHaveCount(0);
});
