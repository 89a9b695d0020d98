// Forecasts of the cluster, a host and a VM.

import { expect, expectAccessible, test } from "../harness";

test("forecasts state their basis, and only operators of hosts see capacity", {
  tag: "@long",
}, async ({ admin, projectUser, fleet }) => {
  await admin.goto("/scheduling/forecast");
  await expect(admin.getByRole("region", { name: "Days until full" })).toContainText(
    "Too little history",
  );
  await expectAccessible(admin);
  await admin.goto("/hosts/h1/forecast");
  await expect(admin.getByRole("region", { name: "Expected demand" })).toContainText("Confidence");

  await fleet.cli("vm create unmeasured --image shell --memory 900GiB --detach");
  await admin.goto("/vms/default/unmeasured/forecast");
  await expect(admin.getByText("using the reservation")).toBeVisible();
  await expectAccessible(admin);
  await admin.close();
  await fleet.cli("vm delete unmeasured");

  await projectUser.goto("/scheduling/forecast");
  await expect(projectUser.getByText("No advice")).toBeVisible();
  await expect(projectUser.getByText("Days until full")).toBeHidden();
});
