// Schedules.

import { expect, expectAccessible, test } from "../harness";

test("a schedule is created, run, paused and deleted", { tag: "@long" }, async ({
  admin,
  errors,
}) => {
  errors.allow(/status of 422.*schedule-preview/);
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  const button = (name: string) => admin.getByRole("button", { name, exact: true });
  await admin.goto("/schedules");
  await admin.getByRole("link", { name: "Create schedule" }).click();
  await field("Name").fill("check");
  await field("Action").selectOption("verify");
  await field("Cron expression").fill("0 24 * * *");
  await expect(admin.getByText("invalid hour field")).toBeVisible();
  await field("Cron expression").fill("45 3 29 2 *");
  await field("Time zone").selectOption("Europe/Berlin");
  await expect(admin.getByRole("list", { name: "Next runs" })).toContainText("3:45");
  await expectAccessible(admin);
  await button("Create schedule").click();

  await button("Run now").click();
  await expect(admin.getByRole("row", { name: "manual" })).toContainText("succeeded");
  await expect(admin.getByText("100%")).toBeVisible();
  await expectAccessible(admin);
  await button("Pause").click();
  await expect(button("Resume")).toBeVisible();
  await admin.getByRole("link", { name: "Edit schedule" }).click();
  await field("Cron expression").fill("@weekly");
  await button("Save").click();
  await expect(admin.getByText("@weekly (Europe/Berlin)")).toBeVisible();

  await admin.goto("/schedules");
  await expect(admin.getByRole("row", { name: "check" })).toContainText("paused");
  await button("Actions for check").click();
  await admin.getByRole("menuitem", { name: "Delete" }).click();
  await button("Delete").click();
  await expect(admin.getByRole("row", { name: "check" })).toBeHidden();
});
