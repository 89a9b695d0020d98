// The cache of API responses.

import { QueryClient } from "@tanstack/react-query";
import { isTransient } from "./error";

/** How often to read data that changes without an event, such as metrics. */
export const IDLE_POLL_MS = 30_000;

/** The cache. A key starts with the API path, which decides the events that refresh it. */
export const queryClient = new QueryClient({
  defaultOptions: {
    queries: {
      staleTime: IDLE_POLL_MS,
      // A member on the local network can be reachable while the browser reports being offline.
      networkMode: "always",
      retry: (failures, error) => failures < 2 && isTransient(error),
    },
    mutations: { networkMode: "always" },
  },
});
