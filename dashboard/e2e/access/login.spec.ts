// Logins with a password, TOTP and a one-time link. oidc.mjs covers single sign-on.

import { TOTP } from "otpauth";
import { expect, expectAccessible, test } from "../harness";
import { button, send, submit } from "./steps";

test("a login needs the changed password and the enrolled TOTP code", async ({
  page,
  fleet,
  confirmLogin,
  errors,
}) => {
  errors.allow(/status of 401/);
  await fleet.cli("user create two-factor --role viewer --password", fleet.password);
  const logIn = (Password: string) => send(page, "Log in", { "User name": "two-factor", Password });
  await page.goto("/account");
  await logIn(fleet.password);
  const changed = `${fleet.password}-2`;
  await button(page, "Change password").click();
  await submit(page, "Set password", {
    "Current password": fleet.password,
    "New password": changed,
    "Repeat new password": changed,
  });
  await button(page, "Enable TOTP").click();
  await send(page.getByRole("dialog"), "Continue", { "Your password": fleet.password });
  await expect(page.getByLabel("Your password")).toHaveAttribute("aria-invalid", "true");
  await expectAccessible(page);
  await confirmLogin(page, changed);
  const totp = new TOTP({ secret: await page.getByRole("dialog").locator("code").innerText() });
  await expectAccessible(page);
  await submit(page, "Enable", { "Authentication code": totp.generate() });
  await button(page, "User menu for two-factor").click();
  await page.getByRole("menuitem", { name: "Log out" }).click();

  await logIn(fleet.password);
  await expect(page.getByRole("alert")).toContainText(/password/i);
  await logIn(changed);
  // A code works once, and the member also accepts that of the next period.
  await send(page, "Log in", {
    "Authentication code": totp.generate({ timestamp: Date.now() + 30_000 }),
  });
  await button(page, "Disable TOTP").click();
  await submit(page, "Disable", { Password: changed });
  await expect(button(page, "Enable TOTP")).toBeVisible();
  await fleet.cli("user delete two-factor");
  await expect(button(page, "Log in")).toBeVisible();
});

test("a link logs in once, stays on this server and asks before replacing a login", async ({
  page,
  viewer,
  fleet,
  errors,
}) => {
  errors.allow(/status of 401.*codes\/redeem/);
  const { url } = await fleet.json<{ url: string }>(`dashboard --url ${fleet.url()}`);
  await viewer.goto(url);
  await expect(button(viewer, "Replace login")).toBeVisible();
  await expect(viewer).toHaveURL("/login");

  await page.goto(url.replace("#", "?next=//example.invalid/vms#"));
  await expect(button(page, "User menu for admin")).toBeVisible();
  await expect(page).toHaveURL("/");

  await button(viewer, "Replace login").click();
  await expect(viewer.getByRole("alert")).toContainText(/code/i);
});
