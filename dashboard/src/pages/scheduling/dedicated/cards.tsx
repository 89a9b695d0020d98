// Dedicated resources on the pages of a host and of a VM.

import type { Schema } from "~/api";
import { Card, Meter, Properties } from "~/ui";
import { formatDevices } from "./devices";

/** Shows how much of each dedicated resource of a host is assigned. */
export function HostDedicatedCard({ host }: { host: Schema<"HostView"> }) {
  if (!host.dedicated?.length) return null;
  return (
    <Card title="Dedicated resources">
      {host.dedicated.map(({ resource, node, total, free }) => {
        const label = node == null ? resource : `${resource}, node ${node}`;
        const used = total - free;
        return (
          <Meter
            key={label}
            label={label}
            value={used}
            max={total}
            detail={`${used} of ${total}`}
          />
        );
      })}
    </Card>
  );
}

/** Shows the dedicated resources that a VM requests, and those that it has on its host. */
export function VmDedicatedCard({ vm }: { vm: Schema<"VmView"> }) {
  const request = vm.spec.dedicated;
  const pools = formatDevices(request?.devices);
  const isBound = Boolean(request?.cpus || request?.hugepages || request?.numa_nodes);
  const named = request?.host_devices?.join(", ") ?? "";
  if (!isBound && !pools && !named) return null;
  const nodes = vm.dedicated?.nodes ?? [];
  const addresses = vm.dedicated?.devices.flatMap((it) => it.mediated ?? it.functions);
  return (
    <Card title="Dedicated resources">
      <Properties
        items={[
          isBound && ["NUMA nodes", nodes.map((it) => it.node).join(", ")],
          request?.cpus && ["Host CPUs", nodes.flatMap((it) => it.cpus).join(", ")],
          request?.hugepages && ["Hugepages", request.hugepages],
          pools !== "" && ["Device pools", pools],
          pools !== "" && ["PCI addresses", addresses?.join(", ")],
          named !== "" && ["Host devices", named],
        ]}
      />
    </Card>
  );
}
