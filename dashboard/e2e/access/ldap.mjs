// Logs in with a directory's password. `make test SUITE=integrations` runs this inside a lab's network.
//
//   node ldap.mjs MEMBER_URL USER_IN_GROUP_OPS PASSWORD

import { expect as baseExpect, chromium } from "@playwright/test";

const [baseURL, user, password] = process.argv.slice(2);
const expect = baseExpect.configure({ timeout: 60_000 });
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium-headless-shell",
  args: ["--no-proxy-server"],
});
try {
  const page = await browser.newPage({ baseURL, ignoreHTTPSErrors: true });
  page.setDefaultTimeout(60_000);
  const button = (name) => page.getByRole("button", { name, exact: true });

  await page.goto("/account");
  await page.getByLabel("User name").fill(user);
  await page.getByLabel("Password").fill(password);
  await page.getByLabel("Account").selectOption("local");
  await button("Log in").click();
  await expect(page.getByLabel("User name")).toHaveAttribute("aria-invalid", "true");
  await page.getByLabel("Account").selectOption("ldap");
  await button("Log in").click();
  await expect(page.getByText("ldap:ops")).toBeVisible();
  await expect(button("Enable TOTP")).toBeEnabled();
  await expect(button("Set password")).toBeHidden();
} finally {
  await browser.close();
}
