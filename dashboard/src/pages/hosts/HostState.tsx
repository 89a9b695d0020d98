// The state of a host.

import type { Schema } from "~/api";
import { Badge, StateBadge } from "~/ui";

/** Returns a host's connectivity and, if it accepts no new VMs, why. */
export function hostStates({
  connectivity,
  drain,
  spec,
  revoked_at,
}: Schema<"HostView">): string[] {
  if (revoked_at) return ["revoked"];
  if (drain) return [connectivity, "draining"];
  return spec.cordon == null ? [connectivity] : [connectivity, "cordoned"];
}

/** Shows a badge for each of a host's states. */
export function HostState({ host }: { host: Schema<"HostView"> }) {
  return (
    <span className="row">
      {hostStates(host).map((state) => (
        <StateBadge key={state} state={state} />
      ))}
      {host.cloud && <Badge>cloud</Badge>}
      {host.is_witness && <Badge>witness</Badge>}
    </span>
  );
}
