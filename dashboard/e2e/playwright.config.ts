// Browser tests against a real fleet. docs/testing.md explains how to run them.

import { defineConfig } from "@playwright/test";

export default defineConfig({
  testMatch: process.env.SCREENSHOTS ? "screenshots.ts" : "*.spec.ts",
  globalSetup: "./harness/setup.ts",
  outputDir: `../../target/playwright/${process.env.NOVACRON_FLEET ?? "browser"}`,
  // The tests share one fleet, and some drain a host or kill a member.
  workers: 1,
  reporter: "list",
  timeout: 1_200_000,
  expect: { timeout: 120_000 },
  use: {
    actionTimeout: 120_000,
    viewport: { width: 1440, height: 900 },
    locale: "en-GB",
    timezoneId: "UTC",
    screenshot: "only-on-failure",
    contextOptions: { reducedMotion: "reduce" },
    // The fleet has its own CA.
    ignoreHTTPSErrors: true,
    launchOptions: {
      executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium-headless-shell",
      args: ["--ignore-certificate-errors", "--font-render-hinting=none"],
    },
  },
});
