// Shorthands for the types that `npm run generate` derives from the OpenAPI document.

import type { components, paths } from "./schema";

/** A named schema, such as `Schema<"VmView">`. */
export type Schema<Name extends keyof components["schemas"]> = components["schemas"][Name];

type JsonRoute<Body> = { get: { responses: { 200: { content: { "application/json": Body } } } } };
type PathsReturning<Body> = {
  [P in keyof paths]: paths[P] extends JsonRoute<Body> ? P : never;
}[keyof paths];

/** A path whose GET returns JSON. */
export type ReadPath = PathsReturning<unknown>;
/** A path whose GET returns a page of items. */
export type ListPath = PathsReturning<{ items: unknown[] }>;
/** The response body of a GET. */
export type ReadResult<P extends keyof paths> =
  paths[P] extends JsonRoute<infer Body> ? Body : never;
/** The path and query parameters of a GET. */
export type ReadParams<P extends keyof paths> = paths[P] extends {
  get: { parameters: infer Params };
}
  ? Params
  : never;
/** The query parameters of a GET. */
export type ReadQuery<P extends keyof paths> =
  ReadParams<P> extends { query?: infer Query } ? Query : never;
/** One item of a list. */
export type ListItem<P extends ListPath> =
  ReadResult<P> extends { items: (infer Item)[] } ? Item : never;
