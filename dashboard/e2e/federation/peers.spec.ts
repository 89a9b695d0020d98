// Peering, the combined view, and transfers between two clusters.

import type { Page } from "@playwright/test";
import { button, choose, send, submit } from "../access/steps";
import { expect, expectAccessible } from "../harness";
import { test, whilePartitioned } from "./clusters";

const row = (page: Page, name: string) => page.getByRole("row", { name });
const field = (page: Page, label: string) => page.getByLabel(label, { exact: true });
const openTab = (page: Page, name: string) =>
  page.getByLabel("Federation sections").getByRole("link", { name }).click();

test("a peer is removed, added with a token and edited", { tag: "@long" }, async ({
  east,
  west,
  errors,
  clusters,
  confirmLogin,
}) => {
  errors.allow(/status of 422/);
  for (const [page, peer] of [
    [east, "west"],
    [west, "east"],
  ] as const) {
    await page.goto("/federation/peers");
    await choose(page, peer, "Remove");
    await submit(page, "Remove", { [`Type ${peer} to confirm`]: peer });
    await expect(page.getByText("No peers")).toBeVisible();
  }
  async function createToken(name: string) {
    await send(west, "Create token");
    await send(west.getByRole("dialog"), "Create token", { Name: name });
    if (name === "north") await confirmLogin(west, clusters.west.password);
    const token = await west.getByText("novacron-peer1.").innerText();
    await expectAccessible(west);
    await submit(west, "Done");
    return token;
  }
  await createToken("north");
  await choose(west, "north", "Revoke");
  await submit(west, "Revoke");
  await expect(row(west, "north")).toBeHidden();

  await send(east, "Add peer");
  await send(east.getByRole("dialog"), "Add peer", { Name: "west", Token: "nonsense" });
  await expect(field(east, "Token")).toHaveAttribute("aria-invalid", "true");
  await expectAccessible(east);
  await field(east, "Accept migrations").check();
  await send(east.getByRole("dialog"), "Add peer", { Token: await createToken("east") });
  await confirmLogin(east, clusters.east.password);
  await expect(row(east, "west")).toContainText(/connected.*default.*operator.*accepted/);
  await expect(west.getByRole("table", { name: "Unused tokens" })).toBeHidden();

  await expect(row(west, "east")).toContainText(/connected.*refused/);
  await choose(west, "east", "Edit");
  await field(west, "Accept migrations").check();
  await submit(west, "Save");
  await expect(row(west, "east")).toContainText("accepted");
  await expectAccessible(west);
});

test("a VM is created in the best cluster once that has its image", { tag: "@long" }, async ({
  east,
  clusters,
}) => {
  await east.goto("/images");
  await choose(east, "shell", "Copy to a peer");
  await field(east, "Peer").selectOption("west");
  await submit(east, "Copy");
  await expect(east.getByText("Cluster west has the image as shell")).toBeVisible();

  await clusters.east.cli("host cordon h1");
  await east.goto("/vms/new?project=default&image=shell");
  await field(east, "Memory unit").selectOption("MiB");
  await field(east, "Create in").selectOption("balanced");
  await field(east, "Memory").fill("128");
  const ranking = east.getByRole("region", { name: "Cluster" });
  await expect(ranking).toContainText(/west.*score \d+.*east.*cordoned/);
  await expectAccessible(east);
  await field(east, "Memory").fill("900000");
  await expect(ranking).toContainText(/west.*memory/);
  await send(east, "Create VM", { Name: "placed", Memory: "128" });
  await expect(row(east, "placed")).toContainText(/west.*running/);
  await clusters.east.cli("host uncordon h1");
  await clusters.west.cli("vm delete placed");
});

test("a VM migrates to a peer, and is controlled from the combined list", { tag: "@long" }, async ({
  east,
  clusters,
  errors,
}) => {
  errors.allow(/status of 404.*\/vms\//);
  await clusters.east.createVm("web");
  await east.goto("/vms/default/web");
  await send(east, "More actions");
  await east.getByRole("menuitem", { name: "Move to a peer" }).click();
  await field(east, "Peer").selectOption("west");
  await expectAccessible(east);
  // The partition keeps the migration from ending before the page has shown it.
  await whilePartitioned(clusters.east, async () => {
    await submit(east, "Move");
    await expect(east.getByText("Migrating to cluster west")).toBeVisible();
    await expect(button(east, "Migrate")).toBeDisabled();
  });
  await east.getByRole("link", { name: "Find it in west" }).click();

  await expect(row(east, "web")).toContainText(/west.*running/);
  await choose(east, "web", "Stop");
  await submit(east, "Stop");
  await expect(east.getByText("Stop of web in west is done")).toBeVisible();
  expect(await clusters.west.json("vm show web")).toMatchObject({ state: "stopped" });
  await expect(row(east, "web")).toContainText("stopped");
  await choose(east, "web", "Start");
  await expect(row(east, "web")).toContainText("running");
  await clusters.west.cli("vm delete web");
});

test("the combined lists keep an unreachable peer's state, with its age", { tag: "@long" }, async ({
  west,
  clusters,
}) => {
  await clusters.east.createVm("idle", "--stopped");
  const condition = {
    type: "threshold",
    query: { metric: "novacron_host_memory_used_bytes" },
    above: -1,
  };
  const spec = { summary: "Always firing", severity: "warning", for_ms: 0, condition };
  await clusters.east.apply({ kind: "alert-rule", name: "test", spec });
  await west.goto("/federation/alerts");
  await expect(row(west, "Always firing")).toContainText("east");

  const warning = west.getByText(/Peer east is unreachable. Its state is from \d+/);
  await whilePartitioned(clusters.east, async () => {
    await expect(warning).toBeVisible();
    const rows = {
      Alerts: "Always firing",
      Clusters: "east",
      Hosts: "h1 east",
      VMs: "idle east",
    };
    for (const [tab, name] of Object.entries(rows)) {
      await openTab(west, tab);
      await expect(
        west.getByRole("table", { name: new RegExp(`^${tab}`) }).getByRole("row", { name }),
      ).toContainText(/unreachable \d+.* ago/);
      await expectAccessible(west);
    }
    await button(west, "Actions for idle").click();
    await expect(west.getByRole("menuitem", { name: "Start" })).toBeDisabled();
  });
  await expect(warning).toBeHidden();
  await clusters.east.cli("vm delete idle");
  await clusters.east.cli("delete alert-rule test");
});
