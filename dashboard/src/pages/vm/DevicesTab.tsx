// A VM's virtual hardware, as its spec defines it.

import { useState } from "react";
import { type Schema, useList, usePermissions } from "~/api";
import { formatByteRate, formatBytes, MISSING } from "~/lib/format";
import { Card, EmptyState, Properties, Section, Table } from "~/ui";
import { MoveDiskDialog } from "./migration/MoveDiskDialog";
import type { Vm } from "./vm";

const DEFAULT = "default";

const onOff = (value?: boolean | null) => (value == null ? DEFAULT : value ? "on" : "off");

function withMaximum(
  value: number,
  max: number | null | undefined,
  format: (it: number) => string,
) {
  return max && max > value ? `${format(value)}, can grow to ${format(max)}` : format(value);
}

function formatLimits({ iops, bytes_per_second: rate }: Schema<"IoLimits"> = {}) {
  return (
    [iops && `${iops} IOPS`, rate && formatByteRate(rate)].filter(Boolean).join(", ") || MISSING
  );
}

/** Lists a VM's disks, NICs, CD drives and platform settings. */
export function DevicesTab({ vm }: { vm: Vm }) {
  const { spec, pin, ports, project } = vm;
  const [moving, setMoving] = useState<string>();
  const enabled = usePermissions(project).can("read", "images");
  const images = useList("/api/v1/images", { project }, { all: true, enabled });
  const imageName = (id?: string | null) => images.items.find((it) => it.id === id)?.name ?? id;
  const root =
    spec.image || spec.disk ? [{ ...spec.root, name: "Root disk", size: spec.disk }] : [];
  const nics = (spec.networks ?? []).map((nic, index) => ({
    ...nic,
    ...ports?.find((port) => port.slot === nic.slot),
    name: `NIC ${index + 1}`,
  }));
  return (
    <div className="split">
      <div className="stack">
        <Section title="Disks">
          <Table
            label="Disks"
            rows={[...root, ...(spec.disks ?? [])]}
            rowKey={(it) => it.name}
            empty={<EmptyState title="No disks">Edit the VM to add one.</EmptyState>}
            columns={[
              { header: "Name", cell: (it) => it.name },
              {
                header: "Size",
                align: "end",
                cell: (it) => (it.size ? formatBytes(it.size) : "from image"),
              },
              { header: "Bus", width: 80, cell: (it) => it.bus ?? DEFAULT },
              { header: "Pool", secondary: true, cell: (it) => it.pool ?? DEFAULT },
              { header: "Cache", secondary: true, cell: (it) => it.cache ?? DEFAULT },
              { header: "Limits", secondary: true, cell: (it) => formatLimits(it.limits) },
            ]}
            actions={(disk) => [
              {
                label: "Move",
                needs: ["write", "vms", project],
                onSelect: () => setMoving(disk === root[0] ? "root" : disk.name),
              },
            ]}
          />
          {moving && <MoveDiskDialog vm={vm} disk={moving} onClose={() => setMoving(undefined)} />}
        </Section>
        <Section title="NICs">
          <Table
            label="NICs"
            rows={nics}
            rowKey={(it) => it.name}
            empty={<EmptyState title="No NICs">Edit the VM to add one.</EmptyState>}
            columns={[
              { header: "Name", secondary: true, cell: (it) => it.name },
              {
                header: "Network",
                cell: (it) => it.network ?? it.bridge ?? it.libvirt_network ?? DEFAULT,
              },
              { header: "Addresses", cell: (it) => it.addresses?.join(", ") || MISSING },
              { header: "VLAN", width: 70, secondary: true, cell: (it) => it.vlan ?? MISSING },
              {
                header: "MAC address",
                width: 160,
                cell: (it) => <span className="mono">{it.mac ?? "automatic"}</span>,
              },
              { header: "Model", secondary: true, cell: (it) => it.model ?? DEFAULT },
            ]}
          />
        </Section>
        {spec.cdroms?.[0] && (
          <Card title="CD drives">
            <Properties
              items={spec.cdroms.map((it, index) => [
                `Drive ${index + 1}`,
                imageName(it.image) ?? "empty",
              ])}
            />
          </Card>
        )}
      </div>
      <Card title="Platform">
        <Properties
          items={[
            ["Image", imageName(spec.image)],
            ["vCPUs", withMaximum(spec.cpus, spec.cpus_max, String)],
            [
              "Memory",
              withMaximum(spec.memory, spec.memory_max ?? spec.memory_hotplug_max, formatBytes),
            ],
            ["CPU model", pin?.cpu_model ?? spec.cpu_model],
            ["Machine type", pin?.machine ?? spec.machine],
            ["Guest OS", spec.os ?? "linux"],
            ["Firmware", spec.firmware ?? DEFAULT],
            ["Secure Boot", onOff(spec.secure_boot)],
            ["TPM", onOff(spec.tpm)],
            ["Boot order", spec.boot_order?.join(", ") || "disk, cdrom"],
            ["Display", spec.display ?? DEFAULT],
            ["Video", spec.video ?? DEFAULT],
            ["Sound", onOff(spec.sound ?? false)],
          ]}
        />
      </Card>
    </div>
  );
}
