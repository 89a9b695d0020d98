// Backups and the coverage of VMs.

import { expect, expectAccessible, test } from "../harness";

test("an unprotected VM is backed up, and its backup outlives it", { tag: "@long" }, async ({
  admin: page,
  fleet,
}) => {
  await fleet.createVm("ledger", "--stopped");
  const row = page.getByRole("row", { name: "ledger" });
  async function choose(name: string) {
    await row.getByRole("button", { name: /^Actions/ }).click();
    await page.getByRole("menuitem", { name, exact: true }).click();
  }
  await page.goto("/backups/coverage");
  await expect(row).toContainText("no-backup");
  await choose("Back up now");
  await page.getByLabel("Protect from retention and deletion").check();
  await page.getByRole("button", { name: "Back up", exact: true }).click();
  await expect(row).toContainText("unscheduled");
  await expectAccessible(page);

  await row.getByRole("link").click();
  await row.getByRole("link", { name: /^ledger-\d/ }).click();
  await expect(page.getByRole("main")).toContainText("The VM was stopped");
  await expectAccessible(page);
  const name = await page.getByRole("heading", { level: 1 }).innerText();

  await fleet.cli("vm delete ledger");
  await page.goto("/backups");
  await expect(row).toContainText("ledger (deleted)");
  await choose("Unprotect");
  await expect(row).not.toContainText("protected");
  await choose("Delete");
  await page.getByLabel(`Type ${name} to confirm`).fill(name);
  await page.getByRole("button", { name: "Delete", exact: true }).click();
  await expect(page.getByRole("dialog")).toBeHidden();
  await expect(row).toBeHidden();
});
