// The overview, host and cluster pages.

import { writeFileSync } from "node:fs";
import { choose, send, submit } from "./access/steps";
import { expect, expectAccessible, test } from "./harness";
import { BIN_DIR, runAsRoot } from "./harness/process";

test("the map groups hosts by site and shows a cordon without a reload", async ({
  admin: page,
  fleet,
}) => {
  await page.goto(fleet.url());
  const edge = page.getByRole("region", { name: "Site edge" });
  await expect(page.getByRole("region", { name: "Site central" })).toContainText("2 hosts");
  await expect(edge).toContainText("RTT");
  try {
    await fleet.cli("host cordon h3 --reason <b>fan</b>");
    await edge.getByRole("link", { name: /h3.*cordoned/ }).click();
    await expect(page.getByText("<b>fan</b>")).toBeVisible();
    await page.getByRole("button", { name: "Uncordon" }).click();
    await expect(page.getByRole("button", { name: "Cordon", exact: true })).toBeVisible();
  } finally {
    await fleet.cli("host uncordon h3");
  }
});

test("a drain shows its plan before it changes the host", async ({ admin: page, fleet }) => {
  await fleet.createVm("edge-only", "--stopped", "--host-label", "site=edge");
  try {
    await page.goto(`${fleet.url()}/hosts?site=edge`);
    await page.getByRole("button", { name: "Actions for h3" }).click();
    await expect(page.getByRole("link", { name: "h1", exact: true })).toBeHidden();
    await page.getByRole("menuitem", { name: "Drain" }).click();
    await expect(page.getByRole("row", { name: /edge-only/ })).toContainText("Cannot move");
    await expectAccessible(page);
    expect(await fleet.json("host show h3")).toMatchObject({ spec: { cordon: null } });
  } finally {
    await fleet.cli("vm delete edge-only");
  }
});

test("an operation shows its progress and can be cancelled", async ({ admin, fleet }, info) => {
  const drill = {
    name: "slow-link",
    hypothesis: [{ name: "the API has a leader", check: { kind: "leader" }, tolerance: "1m" }],
    fault: { kind: "degrade-link", host: "h3", delay_ms: 1 },
    duration: "2m",
    recovery: "10s",
    blast_radius: { hosts: 1, vms: 100 },
  };
  writeFileSync(info.outputPath("drill.yaml"), JSON.stringify(drill));
  const ended = fleet.cli(["chaos", "run", info.outputPath("drill.yaml")]).catch(String);
  await admin.goto(`${fleet.url()}/operations?status=running`);
  const row = admin.getByRole("row", { name: /Run drill/ });
  await expect(row.getByRole("progressbar")).toBeVisible();
  await expect(row).toContainText(/Faulting, [1-9]\d? %, .* left/);
  await row.getByRole("button", { name: "Cancel" }).click();
  await admin.getByRole("dialog").getByRole("button", { name: "Stop operation" }).click();
  await expect(row).toBeHidden();
  await ended;
  expect(await fleet.cli("chaos list")).toContain("aborted");
});

test("an administrator gets a join command and a viewer does not", async ({
  admin,
  viewer,
  fleet,
  confirmLogin,
}) => {
  await admin.goto(`${fleet.url()}/hosts`);
  await admin.getByRole("button", { name: "Add host" }).click();
  await admin.getByRole("button", { name: "Create join command" }).click();
  await confirmLogin(admin, fleet.password);
  await expect(admin.getByRole("dialog")).toContainText(/novacron-agent join .*novacron1\./);
  await viewer.goto(`${fleet.url()}/hosts`);
  await expect(viewer.getByRole("button", { name: "Add host" })).toBeDisabled();
});

test("a project's user sees capacity without hosts", async ({ projectUser: page, fleet }) => {
  await page.goto(fleet.url());
  await expect(page.getByRole("heading", { name: "Capacity" })).toBeVisible();
  await expect(page.getByText(/Sites and hosts|No hosts yet/)).toBeHidden();
});

test("the cluster page shows the leader, health checks and links", async ({
  viewer: page,
  fleet,
}) => {
  await page.goto(`${fleet.url()}/cluster`);
  await expect(page.getByRole("row", { name: /leader/ })).toContainText(await fleet.leader());
  await expect(page.getByText("Tolerates 1 failure")).toBeVisible();
  await page.getByRole("link", { name: "Health checks" }).click();
  await expect(page.getByRole("region", { name: "Passed" })).toContainText("hosts");
  await page.getByRole("link", { name: "Recovery", exact: true }).click();
  await expect(page.getByText("the cluster does not back itself up")).toBeVisible();
  await page.getByRole("link", { name: "Drills" }).click();
  await expect(page.getByRole("heading", { name: "Failure drills" })).toBeVisible();
  await page.getByRole("link", { name: "Links" }).click();
  await page.getByRole("link", { name: "h3" }).click();
  await expect(page.getByRole("table", { name: "Traffic classes" })).toContainText("bulk");
  await expect(page.getByRole("figure", { name: "Predicted and actual" })).toContainText(
    /predicted.*bit\/s/,
  );
  await expectAccessible(page);
});

test("a host is labelled, reserved for a project and revoked", async ({ admin, fleet }) => {
  // A host without a running agent, so that the revocation disturbs no other test.
  const config = `${fleet.dir}/spare.toml`;
  await runAsRoot(["tee", config], `name = "spare"\ndata_dir = "${fleet.dir}/spare"\n`);
  const token = (await fleet.cli("token create --role host")).trim();
  const join = [`${BIN_DIR}/novacron-agent`, "join", "--config", config, token];
  await runAsRoot(["nsenter", `--net=/run/netns/nc-${fleet.name}`, ...join]);
  try {
    await admin.goto("/hosts");
    await choose(admin, "spare", "Edit labels and projects");
    await submit(admin, "Save", { Labels: "disk=ssd", Projects: "shop" });
    expect(await fleet.json("host show spare")).toMatchObject({
      labels: { disk: "ssd" },
      spec: { projects: ["shop"] },
    });
    await choose(admin, "spare", "Revoke");
    await send(admin.getByRole("dialog"), "Revoke", { "Type spare to confirm": "spare" });
    await expect(admin.getByRole("dialog", { name: "spare is revoked" })).toBeVisible();
    await expectAccessible(admin);
    await submit(admin, "Done");
    await expect(admin.getByRole("row", { name: /spare/ })).toContainText(/revoked/i);
  } finally {
    await admin.close();
    await fleet.cli("host remove spare");
  }
});
