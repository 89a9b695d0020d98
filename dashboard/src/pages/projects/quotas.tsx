// The resources that a project's quota limits.

import type { Schema } from "~/api";
import { formatBytes, formatNumber } from "~/lib/format";
import { Meter, NumberField, SizeField } from "~/ui";

/** How each limit is named, shown and entered. */
export const QUOTAS = [
  { key: "vms", label: "VMs", format: formatNumber, Input: NumberField },
  { key: "vcpus", label: "vCPUs", format: formatNumber, Input: NumberField },
  { key: "memory", label: "Memory", format: formatBytes, Input: SizeField },
  { key: "disk", label: "Disk", format: formatBytes, Input: SizeField },
  { key: "backups", label: "Backups", format: formatBytes, Input: SizeField },
  { key: "objects", label: "Objects", format: formatNumber, Input: NumberField },
] as const;

/** Shows a project's use of one resource, against its limit if it has one. */
export function QuotaMeter({
  project,
  quota: { key, label, format },
}: {
  project: Schema<"ProjectView">;
  quota: (typeof QUOTAS)[number];
}) {
  const used = project.usage[key] ?? 0;
  const limit = project.spec.quota?.[key];
  if (limit == null)
    return (
      <span>
        {format(used)} <span className="muted">(no limit)</span>
      </span>
    );
  return (
    <Meter
      label={`${label} in use`}
      value={used}
      max={limit}
      detail={`${format(used)} of ${format(limit)}`}
    />
  );
}
