// The form that moves a host to another site.

import { useState } from "react";
import { api, unwrap } from "~/api";
import { ifUnchanged } from "~/pages/alerts/draft";
import type { HostDialogProps } from "~/pages/hosts/dialogs";
import { FormDialog } from "~/ui";
import { SiteField } from "./SiteField";
import { siteOfHost } from "./sites";

const PATH = "/api/v1/hosts/{host}";

/** Sets the host's site, which overrides the label in its agent's configuration. */
export function MoveHostDialog({ host, onClose }: HostDialogProps) {
  const [site, setSite] = useState("");
  async function move() {
    // The ETag changes with the host's status, so it may be outdated by now.
    const path = { host: host.id };
    const latest = await unwrap(api.GET(PATH, { params: { path } }));
    const body = { name: latest.name, spec: { ...latest.spec, site } };
    return unwrap(api.PUT(PATH, { params: { path, header: ifUnchanged(latest) }, body }));
  }
  return (
    <FormDialog title={`Move ${host.name}`} submitLabel="Move" onSubmit={move} onClose={onClose}>
      <p>
        The host leaves the site {siteOfHost(host)} with its VMs, and no longer gets that site's
        networks and pools. A VM that must stay in that site has no standby host until you edit it.
      </p>
      <SiteField name="/spec/site" required value={site} onChange={setSite} />
    </FormDialog>
  );
}
