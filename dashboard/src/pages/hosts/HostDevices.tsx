// The devices that a host offers to projects, and its USB devices.

import { useState } from "react";
import { ApiError, type Schema } from "~/api";
import { MISSING } from "~/lib/format";
import { useDialog } from "~/pages/access/shared";
import { Binding } from "~/pages/vm-form/binding";
import { DeviceList } from "~/pages/vm-form/DeviceFields";
import {
  Button,
  EmptyState,
  FormDialog,
  ListField,
  Section,
  SelectField,
  StateBadge,
  Table,
  TextField,
} from "~/ui";
import type { HostDialogProps } from "./dialogs";
import { editSpec } from "./editSpec";
import "~/pages/vm-form/vm-form.css";

type Offer = Schema<"NamedDevice">;

const KINDS = [
  { value: "usb", label: "USB device", hint: "" },
  { value: "serial-port", label: "Serial port", hint: "Such as /dev/ttyS0" },
  {
    value: "drive",
    label: "Drive",
    hint: "A link in /dev/disk/by-id; the guest gets all its data",
  },
  { value: "folder", label: "Folder", hint: "Below /srv, /mnt or /media" },
];
const USB_FIELDS = ["id", "serial", "port"] as const;

const kindOf = ({ source }: Offer) => KINDS.find((it) => it.value in source);
const selectorOf = ({ source }: Offer) => ("usb" in source ? source.usb : undefined);

function matches(offer: Offer, device: Schema<"UsbDevice">) {
  const wanted = selectorOf(offer);
  return !!wanted && USB_FIELDS.every((it) => wanted[it] == null || wanted[it] === device[it]);
}

function describe(offer: Offer) {
  const wanted = selectorOf(offer);
  const parts = wanted ? USB_FIELDS.flatMap((it) => wanted[it] ?? []) : Object.values(offer.source);
  return parts.join(", ");
}

function SourceFields({ offer }: { offer: Binding<Offer> }) {
  const [kind, selector] = [kindOf(offer.value), selectorOf(offer.value)];
  const name = `${offer.pointer}/source`;
  const set = (key: string, value: unknown) =>
    offer.update({ source: { [key]: value } as Offer["source"] });
  const usb = selector && new Binding(selector, `${name}/usb`, (next) => set("usb", next));
  if (!kind) return null;
  return (
    <>
      <SelectField
        label="Type"
        name={name}
        value={kind.value}
        options={KINDS}
        onChange={(next) => set(next, next === "usb" ? {} : "")}
      />
      {usb ? (
        <>
          <TextField
            label="ID"
            hint="Such as 04b8:0202; needed without a port"
            {...usb.text("id")}
          />
          <TextField label="Serial number" hint="Optional" {...usb.text("serial")} />
          <TextField label="Port" hint="Optional, such as 1-2" {...usb.text("port")} />
        </>
      ) : (
        <TextField
          label="Path"
          required
          name={`${name}/${kind.value}`}
          hint={kind.hint}
          value={describe(offer.value)}
          onChange={(path) => set(kind.value, path)}
        />
      )}
    </>
  );
}

/** Replaces the host's offers. The form begins with `added` after the existing ones. */
function OffersDialog({ host, added, onClose }: HostDialogProps & { added: Offer[] }) {
  const [original] = useState(host.spec.devices ?? []);
  const [devices, setDevices] = useState([...original, ...added]);
  const save = () =>
    editSpec(host.id, (spec) => {
      if (JSON.stringify(spec.devices ?? []) !== JSON.stringify(original))
        throw new ApiError(409, { detail: "the devices have changed; open this dialog again" });
      return { ...spec, devices };
    });
  return (
    <FormDialog
      title={`Devices of ${host.name}`}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <DeviceList<Offer>
        noun="device"
        name="/spec/devices"
        initial={{ name: "", source: { usb: {} }, projects: [] }}
        value={devices}
        onChange={setDevices}
      >
        {(offer) => (
          <>
            <TextField label="Name" required hint="VMs request this name" {...offer.text("name")} />
            <SourceFields offer={offer} />
            <ListField
              label="Projects"
              hint="Separated by commas"
              {...offer.field<string[]>("projects", [])}
            />
          </>
        )}
      </DeviceList>
    </FormDialog>
  );
}

/** Lists the devices that the host offers, and the USB devices that are plugged in. */
export function HostDevices({ host }: { host: Schema<"HostView"> }) {
  const { dialog, open, close } = useDialog();
  const [offers, plugged] = [host.spec.devices ?? [], host.usb_devices ?? []];
  const edit = (label: string, added: Offer[]) => (
    <Button
      small
      needs={["write", "host-devices"]}
      onClick={() => open(<OffersDialog {...{ host, added }} onClose={close} />)}
    >
      {label}
    </Button>
  );
  const state = (offer: Offer) => {
    if ("folder" in offer.source) return <StateBadge state="shared" tone="neutral" />;
    if (selectorOf(offer) && !plugged.some((it) => matches(offer, it)))
      return <StateBadge state="unplugged" tone="warn" />;
    if (host.missing_devices?.includes(describe(offer)))
      return <StateBadge state="missing" tone="warn" />;
    const resource = `host-devices/${offer.name}`;
    const isTaken = host.dedicated?.some((it) => it.resource === resource && it.free === 0);
    return <StateBadge state={isTaken ? "assigned" : "free"} tone={isTaken ? "ok" : "neutral"} />;
  };
  const offeredAs = (device: Schema<"UsbDevice">) => {
    const { id, serial, port } = device;
    const names = offers.filter((it) => matches(it, device)).map((it) => it.name);
    const usb = serial ? { id, serial } : { id, port };
    return names.join(", ") || edit("Offer", [{ name: "", source: { usb }, projects: [] }]);
  };
  return (
    <>
      <Section title="Offered to projects" actions={edit("Edit offers", [])}>
        <Table
          label="Offered devices"
          rows={offers}
          rowKey={(it) => it.name}
          empty={<EmptyState title="No device is offered" />}
          columns={[
            { header: "Name", cell: (it) => it.name },
            { header: "State", cell: state },
            { header: "Type", cell: (it) => kindOf(it)?.label },
            { header: "Device", secondary: true, cell: describe },
            { header: "Projects", cell: (it) => it.projects.join(", ") },
          ]}
        />
      </Section>
      <Section title="USB devices">
        <Table
          label="USB devices"
          rows={plugged}
          rowKey={(it) => it.port}
          empty={<EmptyState title="No USB device is plugged in" />}
          columns={[
            { header: "Port", cell: (it) => it.port },
            { header: "ID", cell: (it) => it.id },
            { header: "Description", secondary: true, cell: (it) => it.description ?? MISSING },
            { header: "Serial number", secondary: true, cell: (it) => it.serial ?? MISSING },
            { header: "Offered as", cell: offeredAs },
          ]}
        />
      </Section>
      {dialog}
    </>
  );
}
