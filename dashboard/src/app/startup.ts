// Orders the first downloads so that the first page is usable early on a slow link.

import fontUrl from "@fontsource-variable/inter/files/inter-latin-wght-normal.woff2";
import { matchRoutes } from "react-router";
import { apiQuery, loggedIn, queryClient } from "~/api";
import { scopeOf, selectedProject } from "./project-selection";
import { routes } from "./routes";

/** Fetches the first page's code, or the overview's data, at the same time as the session. */
export function preloadFirstPage() {
  if (!loggedIn.get()) return;
  const route = matchRoutes(routes, location.pathname)?.at(-1)?.route;
  // The error boundary reports a failure when the page renders.
  route?.handle?.load().catch(() => {});
  if (route?.index)
    void queryClient.prefetchQuery(
      apiQuery("/api/v1/overview", { query: scopeOf(selectedProject()) }),
    );
}

/** Loads the font after the first API responses, with which it would compete for bandwidth. */
export function loadFontWhenIdle() {
  const unsubscribe = queryClient.getQueryCache().subscribe((event) => {
    if (event.type !== "updated" || queryClient.isFetching() > 0) return;
    unsubscribe();
    document.fonts.add(
      new FontFace("Inter", `url("${fontUrl}")`, { weight: "100 900", display: "swap" }),
    );
  });
}
