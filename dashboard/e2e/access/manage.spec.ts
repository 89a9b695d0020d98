// Projects, users, roles, tokens and secrets, checked by their effect on access.

import { expect, expectAccessible, test } from "../harness";
import { button, choose, send, submit } from "./steps";

test("a group's custom role reveals a secret until its binding is deleted", {
  tag: "@long",
}, async ({ admin, logIn, fleet, confirmLogin }) => {
  await admin.goto("/projects");
  await button(admin, "Create project").click();
  await submit(admin, "Create", { Name: "billing", "VMs (quota)": "2" });
  await choose(admin, "billing", "Edit");
  await submit(admin, "Save", { "vCPUs (quota)": "8" });
  await expect(admin.getByRole("row", { name: /billing/ })).toContainText(/0 of 2.*0 of 8/);

  await admin.goto("/secrets");
  await button(admin, "Create secret").click();
  await admin.getByRole("dialog").getByLabel("Project").selectOption("billing");
  await submit(admin, "Create", { Name: "database", Value: "<b>key</b>" });
  await choose(admin, "database", "Edit");
  await submit(admin, "Save", { Labels: "tier=db" });

  await admin.goto("/roles");
  await choose(admin, "viewer", "Duplicate");
  await admin.getByRole("checkbox", { name: "reveal secrets" }).check();
  await expectAccessible(admin);
  await submit(admin, "Create", { Name: "revealer" });

  await admin.goto("/users");
  await button(admin, "Create user").click();
  await send(admin.getByRole("dialog"), "Create", {
    Name: "accountant",
    Password: fleet.password,
    Groups: "finance",
  });
  await confirmLogin(admin, fleet.password);
  await choose(admin, "group finance", "Grant role");
  await admin.getByLabel("Role", { exact: true }).selectOption("revealer");
  await admin.getByLabel("Project", { exact: true }).selectOption("billing");
  await submit(admin, "Grant");

  const accountant = await logIn("accountant");
  await accountant.goto("/secrets");
  await expect(button(accountant, "Create secret")).toBeDisabled();
  await choose(accountant, "database", "Reveal");
  await expect(accountant.getByRole("dialog")).toContainText("<b>key</b>");
  await accountant.goto("about:blank");

  await admin.goto("/projects/billing");
  await choose(admin, "finance-revealer", "Delete");
  await submit(admin, "Delete");
  const refused = await accountant.request.get("/api/v1/secrets/database/value?project=billing");
  expect(refused.status()).toBe(404);

  for (const [path, name] of Object.entries({
    secrets: "database",
    users: "accountant",
    projects: "billing",
  })) {
    await admin.goto(`/${path}`);
    await choose(admin, name, "Delete");
    await submit(admin, "Delete", { [`Type ${name} to confirm`]: name });
    await expect(button(admin, `Actions for ${name}`)).toBeHidden();
  }
  await fleet.cli("role delete revealer");
});

test("an API token has its scope and works until it is revoked", { tag: "@long" }, async ({
  projectUser: page,
  request,
  fleet,
  confirmLogin,
}) => {
  await page.goto("/tokens");
  await button(page, "Create API token").click();
  const dialog = page.getByRole("dialog");
  await send(dialog, "Create", { Name: "deploy", "Limit to role": "viewer" });
  await confirmLogin(page, fleet.password);
  const headers = { authorization: `Bearer ${await dialog.locator("code").innerText()}` };
  const whoami = () => request.get("/api/v1/auth/whoami", { headers });
  expect(await (await whoami()).json()).toMatchObject({ scope: { role: "viewer" } });
  await submit(page, "Done");
  await choose(page, "deploy", "Revoke");
  await submit(page, "Revoke");
  expect((await whoami()).status()).toBe(401);
});
