// Single-file restore.

import { readFileSync } from "node:fs";
import { expect, expectAccessible, test } from "../harness";
import { FLEET_DIR } from "../harness/fleet";

test("a file is found in a backup and downloaded", { tag: "@long" }, async ({
  admin: page,
  fleet,
}) => {
  await fleet.cli(["image", "import", "archive", "--disk", `${FLEET_DIR}/shell.raw`]);
  await fleet.cli("vm create archive --image archive --memory 128MiB --stopped");
  const { name } = await fleet.json<{ name: string }>("backup create archive");
  await fleet.cli("vm delete archive");
  await fleet.cli("image delete archive");
  await page.goto("/backups");
  for (const link of [name, "root", "whole"])
    await page.getByRole("link", { name: link, exact: true }).click({ timeout: 120_000 });

  const started = page.waitForEvent("download");
  await page.getByRole("button", { name: "Download syslinux.cfg" }).click();
  const download = await started;
  expect(download.suggestedFilename()).toBe("syslinux.cfg");
  expect(readFileSync(await download.path(), "utf8")).toContain("console=ttyS0");
  await expectAccessible(page);

  await page.getByRole("navigation", { name: "Path" }).getByRole("link", { name: "root" }).click();
  await expect(page.getByRole("row", { name: "whole" })).toContainText("volume: vfat");
  await page.goto("/backups");
  await fleet.cli(`backup delete ${name}`);
});
