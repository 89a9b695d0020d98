// What pages use to talk to the API.

export { returnPath } from "~/lib/paths";
export * from "./actions";
export * from "./client";
export * from "./error";
export { withRefreshPaused } from "./live/refresh";
export * from "./login";
export * from "./metrics";
export * from "./queries";
export * from "./query-client";
export * from "./session";
export type * from "./types";
