// The form's sections for disks, CD drives and NICs.

import { Plus, X } from "lucide-react";
import type { ReactNode } from "react";
import { type Schema, useApi, useList, usePermissions } from "~/api";
import * as bounds from "~/api/bounds";
import { formatBytes } from "~/lib/format";
import {
  Button,
  Card,
  CheckboxField,
  ListField,
  NumberField,
  SelectField,
  SizeField,
  TextField,
} from "~/ui";
import { Binding, type SpecProps } from "./binding";

interface DeviceListProps<Device> {
  noun: string;
  name: string;
  value: Device[];
  onChange: (devices: Device[]) => void;
  /** The settings of an added device. */
  initial: NoInfer<Device>;
  children: (device: Binding<Device>) => ReactNode;
}

/** Edits a list of objects, with one group of fields for each. */
export function DeviceList<Device>({
  noun,
  name,
  value,
  onChange,
  initial,
  children,
}: DeviceListProps<Device>) {
  return (
    <>
      {value.map((device, index) => {
        const title = `${noun} ${index + 1}`;
        const replace = (...devices: Device[]) =>
          onChange([...value.slice(0, index), ...devices, ...value.slice(index + 1)]);
        return (
          <fieldset key={title} className="vm-form-device">
            <legend>{title}</legend>
            <div className="stack">
              {children(new Binding(device, `${name}/${index}`, replace))}
            </div>
            <Button
              variant="ghost"
              small
              iconOnly
              icon={X}
              onClick={() => replace()}
            >{`Remove ${title}`}</Button>
          </fieldset>
        );
      })}
      <div>
        <Button small icon={Plus} onClick={() => onChange([...value, initial])}>
          Add {noun}
        </Button>
      </div>
    </>
  );
}

function DiskOptions({
  title,
  disk,
  exists,
}: {
  title: string;
  disk: Binding<Schema<"DiskOptions">>;
  exists: boolean;
}) {
  const limits = disk.child("limits");
  const bus = disk.choice("bus", ["virtio", "scsi", "sata", "ide"]);
  // A position is valid only on the bus for which it was assigned.
  const changeBus = (text: string) =>
    disk.update({
      bus: (text || undefined) as Schema<"DiskBus">,
      slot: undefined,
      pci_slot: undefined,
    });
  return (
    <details>
      <summary>{title}</summary>
      <div className="vm-form-fields">
        <TextField label="Pool" placeholder="Default" disabled={exists} {...disk.text("pool")} />
        <SelectField label="Bus" {...bus} onChange={changeBus} />
        <SelectField
          label="Cache mode"
          {...disk.choice("cache", [
            "auto",
            "writeback",
            "none",
            "writethrough",
            "directsync",
            "unsafe",
          ])}
        />
        <NumberField label="IOPS limit" min={1} {...limits.number("iops")} />
        <SizeField label="Throughput limit per second" {...limits.number("bytes_per_second")} />
      </div>
    </details>
  );
}

/** Returns a project's images, and the options of a field that selects one by id. */
export function useImages(project: string) {
  const enabled = usePermissions(project).can("read", "images");
  const list = useList("/api/v1/images", { project }, { all: true, keepPrevious: false, enabled });
  const options = list.items.map((it) => ({ value: it.id, label: it.name }));
  return { ...list, options: options.sort((a, b) => a.label.localeCompare(b.label)) };
}

function DataDiskFields({ disk, vm }: { disk: Binding<Schema<"DataDisk">>; vm: SpecProps["vm"] }) {
  // Only the API assigns slots, so a disk that was added in this form has none.
  const stored =
    disk.value.slot == null ? undefined : vm?.spec.disks?.find((it) => it.name === disk.value.name);
  const options = new Binding<Schema<"DiskOptions">>(disk.value, disk.pointer, (next) =>
    disk.update(next),
  );
  return (
    <>
      <div className="vm-form-fields">
        <TextField label="Disk name" required disabled={Boolean(stored)} {...disk.text("name")} />
        <SizeField
          label="Size"
          required
          hint={stored && `At least ${formatBytes(stored.size)}`}
          {...disk.number("size")}
        />
        {!stored && (
          <TextField
            label="Volume ID"
            hint="Attaches an existing volume"
            {...disk.text("volume")}
          />
        )}
      </div>
      <CheckboxField label="Leave it out of backups" {...disk.field("skip_backup", false)} />
      <DiskOptions title="Disk options" disk={options} exists={Boolean(stored)} />
    </>
  );
}

/** The root disk, data disks and CD drives. */
export function StorageFields({ spec, project, vm }: SpecProps) {
  const images = useImages(project);
  return (
    <Card title="Storage">
      <div className="stack">
        {(!vm || vm.spec.image) && (
          <>
            <div className="vm-form-fields">
              <SizeField
                label="Root disk size"
                hint="Defaults to the size of the image"
                {...spec.number("disk")}
              />
            </div>
            <DiskOptions title="Root disk options" disk={spec.child("root")} exists={Boolean(vm)} />
          </>
        )}
        <DeviceList
          noun="data disk"
          initial={{ name: "", size: 10 * 2 ** 30, cache: "auto" }}
          {...spec.field<Schema<"DataDisk">[]>("disks", [])}
        >
          {(disk) => <DataDiskFields disk={disk} vm={vm} />}
        </DeviceList>
        {Boolean(vm?.spec.disks?.length) && (
          <p className="muted small">A removed data disk is kept as a volume.</p>
        )}
        <DeviceList noun="CD drive" initial={{}} {...spec.field<Schema<"CdDrive">[]>("cdroms", [])}>
          {(drive) => (
            <SelectField
              label="ISO"
              {...drive.text("image")}
              options={[{ value: "", label: "Empty" }, ...images.options]}
            />
          )}
        </DeviceList>
      </div>
    </Card>
  );
}

/** The NICs. */
export function NetworkFields({ spec, project }: SpecProps) {
  const networks = useApi("/api/v1/project-networks", { query: { project } }).data ?? [];
  return (
    <Card title="Network">
      <div className="stack">
        <p className="muted small">
          A NIC that names no network or bridge uses the default network.
        </p>
        <DeviceList noun="NIC" initial={{}} {...spec.field<Schema<"Nic">[]>("networks", [{}])}>
          {(nic) => (
            <div className="vm-form-fields">
              <SelectField
                label="Managed network"
                disabled={Boolean(nic.value.bridge || nic.value.libvirt_network)}
                {...nic.choice(
                  "network",
                  networks.map((it) => it.name),
                )}
              />
              <ListField
                label="IP addresses"
                placeholder="Automatic"
                {...nic.field<string[]>("addresses", [])}
              />
              <TextField
                label="Bridge"
                disabled={Boolean(nic.value.network || nic.value.libvirt_network)}
                {...nic.text("bridge")}
              />
              <TextField
                label="libvirt network"
                disabled={Boolean(nic.value.network || nic.value.bridge)}
                {...nic.text("libvirt_network")}
              />
              <NumberField label="VLAN" {...bounds.Nic.vlan} {...nic.number("vlan")} />
              <SelectField
                label="Model"
                {...nic.choice("model", ["virtio", "e1000e", "e1000", "vmxnet3", "rtl8139"])}
              />
              <TextField label="MAC address" placeholder="Automatic" {...nic.text("mac")} />
            </div>
          )}
        </DeviceList>
      </div>
    </Card>
  );
}
