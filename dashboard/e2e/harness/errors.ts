// Collects console errors, uncaught exceptions and Content-Security-Policy violations.

import type { BrowserContext } from "@playwright/test";

/** Matches what Chromium itself logs while a member is down or the cluster has no leader. */
export const OUTAGE = /net::ERR_|status of 50[234]|WebSocket connection to/;

/** The errors of all pages of one test. */
export class BrowserErrors {
  private readonly seen: string[] = [];
  private readonly allowed: RegExp[] = [];

  /** Accepts errors that the test provokes. A console error reads "MESSAGE (URL)". */
  allow(pattern: RegExp): void {
    this.allowed.push(pattern);
  }

  /** Returns the errors so far that were not allowed. */
  unexpected(): string[] {
    return this.seen.filter((error) => !this.allowed.some((pattern) => pattern.test(error)));
  }

  /** Records the errors of every page of `context`, including pop-ups. */
  async watch(context: BrowserContext): Promise<void> {
    context.on("console", (message) => {
      if (message.type() !== "error") return;
      this.seen.push(`${message.text()} (${message.location().url})`);
    });
    context.on("weberror", (event) => this.seen.push(event.error().stack || `${event.error()}`));
    await context.addInitScript(() => {
      addEventListener("securitypolicyviolation", (event) => {
        console.error(`CSP violation: ${event.effectiveDirective} blocked ${event.blockedURI}`);
      });
    });
  }
}
