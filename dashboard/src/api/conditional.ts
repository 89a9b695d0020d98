// Conditional requests. The API forbids the browser to store its responses, so the dashboard keeps
// them and their ETags in memory.

const ENTRIES_MAX = 128;

/** The latest responses by URL, least recently used first. */
const cache = new Map<string, { etag: string; body: ArrayBuffer; headers: Headers }>();

/** Sends a GET with `If-None-Match`, and answers a 304 with the remembered body. */
export async function sendConditional(
  request: Request,
  send: (request: Request) => Promise<Response>,
): Promise<Response> {
  let entry = cache.get(request.url);
  const headers = new Headers(request.headers);
  if (entry) headers.set("If-None-Match", entry.etag);
  const response = await send(new Request(request, { headers }));
  if (response.status !== 304 || !entry) {
    const etag = response.headers.get("ETag");
    // A strong ETag is an object's revision for `If-Match`, which does not cover the whole body.
    if (response.status !== 200 || !etag?.startsWith("W/")) return response;
    entry = { etag, body: await response.arrayBuffer(), headers: response.headers };
  }
  cache.delete(request.url);
  cache.set(request.url, entry);
  for (const url of [...cache.keys()].slice(0, -ENTRIES_MAX)) cache.delete(url);
  return new Response(entry.body, { headers: entry.headers });
}
