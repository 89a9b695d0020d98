// Descriptions of a managed network.

import type { Schema } from "~/api";
import { StateBadge } from "~/ui";

export type Network = Schema<"NetworkView">;

export const NETWORK_PATH = "/api/v1/networks/{network}";

/** A host's first report on a network causes no event, so pages also poll. */
export const POLLING = { pollMs: 5000 };

/** Describes how a network is connected, as in "VLAN 12 on eno1". */
export function describeLink({ link, encryption }: Schema<"NetworkSpec">) {
  switch (link.type) {
    case "bridge":
      return `Bridge ${link.bridge}`;
    case "vlan":
      return `VLAN ${link.vlan} on ${link.uplink}`;
    case "nat":
      return "NAT";
    case "vxlan":
      return `${encryption ? "Encrypted " : ""}VXLAN${link.nat ? " with NAT" : ""}`;
  }
}

/** Shows the worst state of the network on any connected host. */
export function NetworkBadge({ status }: Pick<Network, "status">) {
  if (status.hosts_failed)
    return <StateBadge tone="danger" state={`${status.hosts_failed} failed`} />;
  if (status.hosts_pending)
    return <StateBadge tone="info" state={`${status.hosts_pending} pending`} />;
  if (status.hosts_ready) return <StateBadge tone="ok" state={`${status.hosts_ready} ready`} />;
  return <StateBadge tone="warn" state="no hosts" />;
}
