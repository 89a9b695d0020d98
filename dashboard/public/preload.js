// Requests the overview's data while the main bundle downloads, which saves a round trip.
// src/api/preloaded.ts hands the responses to the API client.

if (
  location.pathname + location.search === "/" &&
  Number(localStorage.getItem("novacron.login-expiry")) > Date.now() + 60_000
) {
  const urls = [
    "auth/whoami",
    "auth/permissions?project=default",
    "projects?limit=1000",
    "overview?all_projects=true",
  ].map((path) => `${location.origin}/api/v1/${path}`);
  window.preloadedResponses = new Map(urls.map((url) => [url, fetch(url).catch(() => {})]));
}
