// Measures the dashboard in Chromium for `novacron-bench dashboard`, and prints a JSON object.
//
//   node dashboard.mjs API_ADDRESS CLI ADMIN_CONTEXT
//
// Every page load starts logged in, with an empty cache and no open connection.

import { execFileSync } from "node:child_process";
import { randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import { setTimeout as sleep } from "node:timers/promises";

const require = createRequire(new URL("../../dashboard/", import.meta.url));
const { chromium } = require("@playwright/test");

// A page is ready when an element matches `selector` and contains `text`.
const OVERVIEW = { path: "/", selector: "main h2", text: "Capacity" };
const VM_LIST = { path: "/vms", selector: 'main a[href*="/vms/"]', text: "vm-" };
// 1 Mbit/s and 300 ms. Chromium delays each request, but not the TCP and TLS handshakes.
const SLOW_LINK = { latency: 300, downloadThroughput: 125_000, uploadThroughput: 125_000 };
const HANDSHAKE_MS = 2 * SLOW_LINK.latency;
// Time after a page is ready in which its requests still count as part of loading.
const SETTLE_MS = 3_000;

const [address, cli, config] = process.argv.slice(2);
const baseURL = `https://${address}`;
const login = { user: "benchmark", password: randomUUID(), cookie: true };
const createUser = ["user", "create", login.user, "--role", "admin", "--password"];
execFileSync(cli, ["--config", config, "--endpoint", baseURL, ...createUser], {
  input: `${login.password}\n`,
});
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM ?? "/usr/bin/chromium-headless-shell",
  args: ["--ignore-certificate-errors"],
});

/** Loads a page. Returns the time until it was ready, and traffic counters that keep counting. */
async function load(target, link) {
  const page = await browser.newPage({ baseURL, ignoreHTTPSErrors: true });
  const response = await page.request.post("/api/v1/auth/login", {
    data: login,
    headers: { origin: baseURL },
    failOnStatusCode: true,
  });
  // The login page normally records when the cookies expire.
  const expiry = String(Date.now() + (await response.json()).expires_in_s * 1000);
  await page.addInitScript((at) => localStorage.setItem("novacron.login-expiry", at), expiry);
  const traffic = { requests: 0, bytes: 0 };
  const devtools = await page.context().newCDPSession(page);
  devtools.on("Network.requestWillBeSent", ({ request }) => {
    if (request.url.startsWith("https:")) traffic.requests += 1;
  });
  devtools.on("Network.loadingFinished", (event) => {
    traffic.bytes += event.encodedDataLength;
  });
  await devtools.send("Network.enable");
  if (link) await devtools.send("Network.emulateNetworkConditions", { offline: false, ...link });
  await page.goto(target.path, { waitUntil: "commit" });
  const ready = await page.waitForFunction(({ selector, text }) => {
    const elements = [...document.querySelectorAll(selector)];
    return elements.some((element) => element.textContent.includes(text)) && performance.now();
  }, target);
  return { page, traffic, readyMs: await ready.jsonValue() };
}

async function medianReadyMs(runs, target, link) {
  const times = [];
  while (times.length < runs) {
    const { page, readyMs } = await load(target, link);
    times.push(readyMs);
    await page.close();
  }
  return times.sort((a, b) => a - b)[Math.floor(runs / 2)];
}

/** Returns the KiB transferred to load a page, API responses included, and the next minute's requests. */
async function measureTraffic(target) {
  const { page, traffic } = await load(target);
  await sleep(SETTLE_MS);
  const loaded = { ...traffic };
  await sleep(60_000);
  await page.close();
  return { kib: loaded.bytes / 1024, idleRequests: traffic.requests - loaded.requests };
}

try {
  const [overview, list] = await Promise.all([OVERVIEW, VM_LIST].map(measureTraffic));
  const results = {
    list_ready_ms: await medianReadyMs(9, VM_LIST),
    initial_kib: overview.kib,
    overview_slow_link_ms: HANDSHAKE_MS + (await medianReadyMs(3, OVERVIEW, SLOW_LINK)),
    idle_requests_per_minute: Math.max(overview.idleRequests, list.idleRequests),
  };
  console.log(JSON.stringify(results));
} finally {
  await browser.close();
}
