// Restores and boot tests.

import { expect, expectAccessible, test } from "../harness";

test("a backup is tested, and restored in place and as a new VM", { tag: "@long" }, async ({
  admin: page,
  fleet,
}) => {
  await fleet.createVm("archive", "--stopped");
  const { name } = await fleet.json<{ name: string }>("backup create archive");
  const dialog = page.getByRole("dialog");
  async function choose(action: string) {
    await page.goto("/backups");
    await page.getByRole("link", { name }).click();
    await page.getByRole("button", { name: "Actions", exact: true }).click();
    await page.getByRole("menuitem", { name: action }).click();
    await expectAccessible(page);
  }
  async function restore(vm: string) {
    await dialog.getByRole("button", { name: "Restore" }).click();
    await expect(page.getByRole("heading", { level: 1 })).toHaveText(vm);
    await expect
      .poll(() => fleet.cli("event list"), { timeout: 120_000 })
      .toContain(`VM ${vm} restored from`);
  }

  await choose("Test boot");
  await dialog.getByLabel("Expected console text").fill("NOVACRON SHELL READY");
  await dialog.getByRole("button", { name: "Test" }).click();
  await expect(page.getByRole("main")).toContainText("Passed", { timeout: 300_000 });

  await choose("Restore in place");
  await dialog.getByLabel("Type archive to confirm").fill("archive");
  await restore("archive");

  await choose("Restore as a new VM");
  await restore("archive-restored");
  await fleet.cli("vm delete archive");
  await fleet.cli("vm delete archive-restored");
});
