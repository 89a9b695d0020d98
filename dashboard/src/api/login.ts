// Keeps the login alive. The tokens are in HttpOnly cookies, so scripts only know their expiry.

import { createStore } from "~/lib/store";
import { ApiError } from "./error";
import { queryClient } from "./query-client";
import type { Schema } from "./types";

const EXPIRY_KEY = "novacron.login-expiry";
const ATTEMPT_KEY = "novacron.refresh-attempt";
const REFRESH_MARGIN_MS = 60_000;
const REFRESH_TIMEOUT_MS = 20_000;

const storedExpiry = () => localStorage.getItem(EXPIRY_KEY);

/** Whether this browser is believed to have a login. */
export const loggedIn = createStore(false);

/** Set while a request waits for the password. Call it with whether the login is now confirmed. */
export const passwordPrompt = createStore<((isConfirmed: boolean) => void) | undefined>(undefined);

/** Asks for the password again, and tells whether the user has confirmed the login. */
export function askForPassword(): Promise<boolean> {
  return new Promise((resolve) => {
    const earlier = passwordPrompt.get();
    passwordPrompt.set((isConfirmed) => {
      passwordPrompt.set(undefined);
      earlier?.(isConfirmed);
      resolve(isConfirmed);
    });
  });
}

/** Reads the login state now, and again when another tab logs in or out. */
export function followLogin() {
  const read = () => loggedIn.set(storedExpiry() !== null);
  read();
  addEventListener("storage", read);
  // The next user must not see the previous user's data.
  loggedIn.subscribe(() => {
    queryClient.clear();
    passwordPrompt.get()?.(false);
  });
}

function storeExpiry(expiresInS: number) {
  localStorage.setItem(EXPIRY_KEY, String(Date.now() + expiresInS * 1000));
  localStorage.removeItem(ATTEMPT_KEY);
}

/** Records a login. Call it without a lifetime before leaving for an OIDC provider. */
export function rememberLogin(expiresInS?: number) {
  storeExpiry(expiresInS ?? 0);
  if (expiresInS === undefined) return;
  queryClient.clear();
  loggedIn.set(true);
}

/** Records that the login has ended, which leads to the login page. */
export function forgetLogin() {
  localStorage.removeItem(EXPIRY_KEY);
  loggedIn.set(false);
}

/** Renews the cookies, or forgets a login that has ended. Throws if the member cannot tell which. */
export async function refreshLogin(): Promise<void> {
  const before = storedExpiry();
  if (before === null) return forgetLogin();
  // Using a refresh token twice ends the login. So tabs take turns, and a retry after a lost
  // response repeats the idempotency key.
  await navigator.locks.request(ATTEMPT_KEY, async () => {
    if (storedExpiry() !== before) return;
    const attempt = localStorage.getItem(ATTEMPT_KEY) ?? crypto.randomUUID();
    localStorage.setItem(ATTEMPT_KEY, attempt);
    const response = await fetch("/api/v1/auth/refresh", {
      method: "POST",
      headers: { "Idempotency-Key": attempt },
      signal: AbortSignal.timeout(REFRESH_TIMEOUT_MS),
    });
    if (response.status === 401) return forgetLogin();
    if (!response.ok) throw await ApiError.from(response);
    const tokens: Schema<"TokenPair"> = await response.json();
    storeExpiry(tokens.expires_in_s);
  });
}

/** Renews cookies that are about to expire. Call it before opening a WebSocket or an upload. */
export async function ensureFreshLogin(): Promise<void> {
  const expiry = storedExpiry();
  if (expiry !== null && Number(expiry) - Date.now() < REFRESH_MARGIN_MS) await refreshLogin();
}
