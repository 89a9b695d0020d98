// The typed HTTP client. The member prevents CSRF by checking the browser's Origin header.

import createClient from "openapi-fetch";
import { sendConditional } from "./conditional";
import { ApiError } from "./error";
import { connection } from "./live/connection";
import { watchOperation } from "./live/operations";
import { refreshQueries } from "./live/refresh";
import { askForPassword, ensureFreshLogin, loggedIn, refreshLogin } from "./login";
import { takePreloaded } from "./preloaded";
import type { paths } from "./schema";

const PUBLIC_PATH = /^\/api\/v1\/auth\/(login|methods|oidc|ldap|codes\/redeem)/;

async function sendWithLogin(request: Request): Promise<Response> {
  if (!loggedIn.get() || PUBLIC_PATH.test(new URL(request.url).pathname)) return fetch(request);
  await ensureFreshLogin();
  const response = await fetch(request.clone());
  if (response.status !== 401) return response;
  await refreshLogin();
  return loggedIn.get() ? fetch(request) : response;
}

/** Sends a request with a valid login. Throws `ApiError` if there is no response. */
export async function apiFetch(request: Request): Promise<Response> {
  try {
    return await sendWithLogin(request);
  } catch (error) {
    if (request.signal.aborted || error instanceof ApiError) throw error;
    connection.set("unreachable");
    throw new ApiError(0);
  }
}

/** Falls back to the member's local state, so that pages still work without a quorum. */
async function read(request: Request): Promise<Response> {
  const url = new URL(request.url);
  url.searchParams.set("consistency", "stale");
  const readLocal = () =>
    apiFetch(new Request(url, { headers: request.headers, signal: request.signal }));
  if (PUBLIC_PATH.test(url.pathname)) return apiFetch(request);
  if (connection.get() === "no-leader") return readLocal();
  const response = (await takePreloaded(request.url)) ?? (await apiFetch(request));
  if (response.status !== 503 || (await ApiError.from(response)).code !== "unavailable")
    return response;
  const local = await readLocal();
  if (!local.ok) return response;
  connection.set("no-leader");
  return local;
}

/** Repeats a request that issues a credential, once the user has entered their password again. */
async function sendConfirmed(request: Request): Promise<Response> {
  const response = await apiFetch(request.clone());
  if (response.status !== 403 || (await ApiError.from(response)).code !== "password-required")
    return response;
  if (await askForPassword()) return apiFetch(request);
  throw new ApiError(403, { code: "password-required", detail: "this needs your password" });
}

async function write(request: Request): Promise<Response> {
  if (!request.headers.has("Idempotency-Key"))
    request.headers.set("Idempotency-Key", crypto.randomUUID());
  const response = await sendConfirmed(request);
  const { pathname, searchParams } = new URL(request.url);
  const changesState =
    searchParams.get("dry_run") !== "true" && !/^\/api\/v1\/(blobs|auth|metrics)\//.test(pathname);
  if (response.ok && changesState) refreshQueries("write");
  // The shell knows only the operations of this cluster.
  if (response.status === 202 && !searchParams.has("cluster"))
    watchOperation(
      (
        await response
          .clone()
          .json()
          .catch(() => undefined)
      )?.operation,
    );
  return response;
}

/** The client for every route in the OpenAPI document. Pass its results to `unwrap`. */
export const api = createClient<paths>({
  fetch: (request) => (request.method === "GET" ? sendConditional(request, read) : write(request)),
});

/** Returns the body of a successful response, or throws `ApiError`. */
export async function unwrap<
  Result extends { data?: unknown; error?: unknown; response: Response },
>(call: Promise<Result>): Promise<NonNullable<Result["data"]>> {
  const { data, error, response } = await call.catch((cause) => {
    // Fetch reports a connection that breaks in the middle of the body as a TypeError.
    throw cause instanceof TypeError ? new ApiError(0) : cause;
  });
  if (!response.ok) throw new ApiError(response.status, error);
  return data as NonNullable<Result["data"]>;
}
