// A blueprint from its preview to its deletion.

import { expect, expectAccessible, test } from "./harness";

const TEMPLATE =
  "kind: security-group\nname: {{ site.name }}-tills\nspec: {selector: {role: {{ vars.role }} }}";

test("a blueprint is previewed, rolled out, pruned and deleted", async ({
  admin,
  fleet,
  errors,
}) => {
  errors.allow(/status of 422/);
  const field = (label: string) => admin.getByLabel(label, { exact: true });
  const dialog = admin.getByRole("dialog");
  const submit = (name: string) => dialog.getByRole("button", { name, exact: true }).click();
  const click = (name: string) => admin.getByRole("button", { name, exact: true }).click();
  await admin.goto("/blueprints");
  await click("Create blueprint");
  await field("Name").fill("shop");
  await field("Site selector").fill("site=edge");
  await field("vms.yaml.j2").fill(TEMPLATE);
  await field("Observation (seconds)").fill("0");
  await submit("Preview");
  await expect(dialog).toContainText("Site edge: vms.yaml.j2, line 3: `vars.role` is undefined");
  await field("Variables").fill("role=till");
  await submit("Preview");
  await expect(dialog).toContainText("edge: security-group edge-tills is created");
  await expectAccessible(admin);
  await submit("Roll out");
  await admin.getByRole("link", { name: "shop", exact: true }).click();
  await expect(admin.getByRole("row", { name: /edge/ })).toContainText(/current/i);
  await expectAccessible(admin);

  await fleet.cli("blueprint edit shop --selector site=nowhere");
  await click("Prune");
  await expect(dialog).toContainText("This deletes security-group edge-tills.");
  await field("Type shop to confirm").fill("shop");
  await submit("Prune");
  await expect(dialog).toBeHidden();
  expect(await fleet.cli("security-group list")).not.toContain("edge-tills");
  await click("Delete");
  await submit("Delete");
  await expect(admin.getByText("No blueprints")).toBeVisible();
});
