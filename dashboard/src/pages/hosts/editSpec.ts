// Changes the spec of a host.

import { api, type Schema, unwrap } from "~/api";
import { ifUnchanged } from "~/pages/alerts/draft";
import { retryIfChanged } from "./retry";

const PATH = "/api/v1/hosts/{host}";

type HostSpec = Schema<"HostSpec">;

/** Applies `change` to the latest spec, which keeps concurrent edits of other fields. */
export function editSpec(host: string, change: (spec: HostSpec) => HostSpec) {
  const path = { host };
  // The ETag also changes with the host's status.
  return retryIfChanged(async () => {
    const latest = await unwrap(api.GET(PATH, { params: { path } }));
    const body = { name: latest.name, spec: change(latest.spec) };
    return unwrap(api.PUT(PATH, { params: { path, header: ifUnchanged(latest) }, body }));
  });
}
