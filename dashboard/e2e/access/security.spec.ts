// Attacks on a logged-in browser. console.spec.ts covers markup that a guest reports.

import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:https";
import type { AddressInfo } from "node:net";
import type { Page } from "@playwright/test";
import { expect, test } from "../harness";
import { button, send, submit } from "./steps";

const MARKUP = "<img/src=x/onerror=alert(1)>";

/** Opens a page on another port of the member's host, from which `SameSite` cookies are sent. */
async function visitOtherOrigin(page: Page) {
  const request =
    "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=other -keyout -";
  const pem = execFileSync("openssl", request.split(" "), { stdio: "pipe" });
  const server = createServer({ key: pem, cert: pem }, (_, response) => response.end("<p>Other"));
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  page.on("close", () => server.close());
  await page.goto(`https://127.0.0.1:${(server.address() as AddressInfo).port}`);
}

test("the CSP blocks inline code and other hosts", async ({ page, errors }) => {
  errors.allow(/Content Security Policy|CSP violation/);
  await page.goto("/login");
  const blocked = await page.evaluateHandle(() => {
    const directives = new Set<string>();
    addEventListener("securitypolicyviolation", (event) => {
      if (event.disposition === "enforce") directives.add(event.effectiveDirective);
    });
    const markup = `<script>document.body.remove()</script><style>body { display: none }</style>
      <img src="https://example.invalid/" onerror="document.body.remove()">`;
    document.body.append(document.createRange().createContextualFragment(markup));
    fetch("https://example.invalid/").catch(() => {});
    return directives;
  });
  await expect
    .poll(() => blocked.evaluate((it) => [...it].sort()))
    .toEqual(["connect-src", "img-src", "script-src-attr", "script-src-elem", "style-src-elem"]);
  await expect(button(page, "Log in")).toBeVisible();
});

test("another origin cannot write or open a WebSocket with the user's cookies", async ({
  admin,
  fleet,
  errors,
}) => {
  errors.allow(/status of 403|WebSocket connection to/);
  // Scripts cannot see the status of a failed handshake, but Chromium logs it.
  async function handshake() {
    const logged = admin.waitForEvent("console", (it) => it.text().startsWith("WebSocket"));
    await admin.evaluate(
      (url) => void new WebSocket(url),
      `${fleet.url().replace("https", "wss")}/api/v1/vms/missing/serial`,
    );
    return (await logged).text();
  }
  await admin.goto("/account");
  await expect(button(admin, "Change password")).toBeVisible();
  expect(await handshake()).toMatch(/404$/);

  await visitOtherOrigin(admin);
  expect(await handshake()).toMatch(/403$/);
  const action = `${fleet.url()}/api/v1/auth/logout`;
  await admin.setContent(`<form method="post" action="${action}"><button>Send</button></form>`);
  const [response] = await Promise.all([
    admin.waitForResponse(action),
    button(admin, "Send").click(),
  ]);
  expect(response.status()).toBe(403);
  expect(await response.request().headerValue("cookie")).toBeTruthy();
  await expect(await admin.request.get("/api/v1/auth/whoami")).toBeOK();
});

test("a link to another project's VM reveals nothing", async ({ projectUser, fleet, errors }) => {
  errors.allow(/status of 404.*\/vms\/private\?project=default/);
  await fleet.createVm("private", "--detach", "--host-label=absent=true");
  await projectUser.goto("/vms/default/private");
  await expect(projectUser.getByText("VM not found")).toBeVisible();
  await fleet.cli("vm delete private");
});

test("markup is refused in names and labels, and is text elsewhere", async ({
  admin,
  fleet,
  errors,
}) => {
  errors.allow(/status of (400|422).*projects/);
  await admin.goto("/projects");
  await button(admin, "Create project").click();
  const dialog = admin.getByRole("dialog");
  await send(dialog, "Create", { Name: MARKUP });
  await expect(dialog.getByLabel("Name")).toHaveAttribute("aria-invalid", "true");
  await send(dialog, "Create", { Name: "markup", Labels: `tier=${MARKUP}` });
  await expect(dialog.getByLabel("Labels")).toHaveAttribute("aria-invalid", "true");
  await submit(admin, "Create", { Labels: "", Description: MARKUP });
  await expect(admin.getByRole("cell", { name: MARKUP })).toBeVisible();

  // An OIDC provider can give a group any name.
  await admin.getByRole("link", { name: "markup", exact: true }).click();
  await button(admin, "Grant role").click();
  await dialog.getByLabel("Grant to").selectOption("group");
  await submit(admin, "Grant", { Group: `oidc:${MARKUP}`, "Binding name": "markup" });
  await expect(admin.getByRole("cell", { name: `oidc:${MARKUP}` })).toBeVisible();
  await expect(admin.locator("main img")).toHaveCount(0);
  await admin.close();
  await fleet.cli("binding delete markup --project markup");
  await fleet.cli("project delete markup");
});
