// Responses that public/preload.js requested before the main bundle arrived.

import { connection } from "./live/connection";

declare global {
  var preloadedResponses: Map<string, Promise<Response | undefined>> | undefined;
}

/** Returns the preloaded response for `url` at most once, and only if the request succeeded. */
export async function takePreloaded(url: string): Promise<Response | undefined> {
  const responses = globalThis.preloadedResponses;
  // Once the event stream is open, an older response could hide a change.
  if (connection.get() !== "connecting") responses?.clear();
  const pending = responses?.get(url);
  responses?.delete(url);
  const response = await pending;
  return response?.ok ? response : undefined;
}
