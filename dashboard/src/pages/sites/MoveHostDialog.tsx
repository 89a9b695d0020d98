// The form that moves a host to another site.

import { useState } from "react";
import type { HostDialogProps } from "~/pages/hosts/dialogs";
import { editSpec } from "~/pages/hosts/editSpec";
import { FormDialog } from "~/ui";
import { SiteField } from "./SiteField";
import { siteOfHost } from "./sites";

/** Sets the host's site, which overrides the label in its agent's configuration. */
export function MoveHostDialog({ host, onClose }: HostDialogProps) {
  const [site, setSite] = useState("");
  const move = () => editSpec(host.id, (spec) => ({ ...spec, site }));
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
