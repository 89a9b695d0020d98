// The credentials of a cloud host, and the cloud policy of a VM. No cloud agent runs.

import { choose, send, submit } from "../access/steps";
import { expect, expectAccessible } from "../harness";
import { BIN_DIR, runAsRoot } from "../harness/process";
import { test } from "./clusters";

test("a host's cloud credentials are set and withdrawn", { tag: "@long" }, async ({
  admin,
  fleet,
}) => {
  // Any host accepts credentials until its agent has reported a hypervisor.
  const config = `${fleet.dir}/aws.toml`;
  await runAsRoot(["tee", config], `name = "aws"\ndata_dir = "${fleet.dir}/aws"\n`);
  const token = (await fleet.cli("token create --role host")).trim();
  const join = [`${BIN_DIR}/novacron-agent`, "join", "--config", config, token];
  await runAsRoot(["nsenter", `--net=/run/netns/nc-${fleet.name}`, ...join]);
  await fleet.cli("project create keys");
  await fleet.cli("secret create key --project keys -f -", "unused");

  await admin.goto("/hosts");
  await choose(admin, "aws", "Set cloud credentials");
  const dialog = admin.getByRole("dialog");
  await dialog.getByLabel("Project").selectOption("keys");
  await dialog.getByLabel("Secret").selectOption("key");
  await expectAccessible(admin);
  await submit(admin, "Save");
  const credentials = { project: "keys", name: "key" };
  expect(await fleet.json("host show aws")).toMatchObject({ credentials });
  const action = admin.getByRole("menuitem", { name: "Set cloud credentials" });
  await send(admin, "Actions for h1");
  await expect(action).toBeDisabled();

  await admin.goto("/hosts/aws");
  const notice = admin.getByText("The cloud has not been reached");
  await expect(notice).toBeVisible();
  await send(admin, "More actions");
  await action.click();
  await expect(dialog.getByLabel("Secret")).toHaveValue("key");
  await dialog.getByLabel("Secret").selectOption("None");
  await submit(admin, "Withdraw credentials");
  await expect(notice).toBeHidden();
  await admin.close();
  await fleet.cli("host remove aws");
});

test("a VM's cloud policy is set and changed", { tag: "@long" }, async ({ admin, fleet }) => {
  const policy = admin.getByLabel("Run on a cloud host");
  await admin.goto("/vms/new?project=default&image=shell");
  await admin.getByLabel("Start after creation").uncheck();
  await admin.getByText("Placement and availability").click();
  await policy.selectOption("explicit");
  await expect(admin.getByText("No host fits, so")).toBeVisible();
  await expectAccessible(admin);
  await send(admin, "Create VM", { Name: "burst" });
  await expect(admin.getByText("The VM is waiting for a host")).toBeVisible();

  await admin.getByRole("link", { name: "Edit" }).click();
  await admin.getByText("Placement and availability").click();
  await expect(policy).toHaveValue("explicit");
  await policy.selectOption("overflow");
  await send(admin, "Save changes");
  await expect(admin.getByRole("link", { name: "h1" })).toBeVisible();
  const spec = { placement: { cloud: "overflow" } };
  expect(await fleet.json("vm show burst")).toMatchObject({ spec });
  await admin.close();
  await fleet.cli("vm delete burst");
});
