// A host's USB devices, and the projects that may use them.

import { useState } from "react";
import { ApiError, type Schema } from "~/api";
import { MISSING } from "~/lib/format";
import { useDialog } from "~/pages/access/shared";
import { DeviceList } from "~/pages/vm-form/DeviceFields";
import {
  Button,
  EmptyState,
  FormDialog,
  ListField,
  Section,
  StateBadge,
  Table,
  TextField,
} from "~/ui";
import type { HostDialogProps } from "./dialogs";
import { editSpec } from "./editSpec";
import "~/pages/vm-form/vm-form.css";

type Offer = Schema<"NamedUsbDevice">;

const FIELDS = ["id", "serial", "port"] as const;

const matches = ({ selector }: Offer, device: Schema<"UsbDevice">) =>
  FIELDS.every((field) => selector[field] == null || selector[field] === device[field]);

/** Replaces the host's offers. The form begins with `added` after the existing ones. */
function OffersDialog({ host, added, onClose }: HostDialogProps & { added: Offer[] }) {
  const [original] = useState(host.spec.usb ?? []);
  const [usb, setUsb] = useState([...original, ...added]);
  const save = () =>
    editSpec(host.id, (spec) => {
      if (JSON.stringify(spec.usb ?? []) !== JSON.stringify(original))
        throw new ApiError(409, { detail: "the devices have changed; open this dialog again" });
      return { ...spec, usb };
    });
  return (
    <FormDialog
      title={`USB devices of ${host.name}`}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <p>A device must match each field that is filled in. It needs an ID or a port.</p>
      <DeviceList<Offer>
        noun="device"
        name="/spec/usb"
        initial={{ name: "", selector: {}, projects: [] }}
        value={usb}
        onChange={setUsb}
      >
        {(offer) => (
          <>
            <TextField label="Name" required hint="VMs request this name" {...offer.text("name")} />
            <TextField
              label="ID"
              hint="Such as 04b8:0202"
              {...offer.child("selector").text("id")}
            />
            <TextField label="Serial number" {...offer.child("selector").text("serial")} />
            <TextField label="Port" hint="Such as 1-2" {...offer.child("selector").text("port")} />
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

/** Lists the devices that are plugged in, and those that the host offers. */
export function HostUsb({ host }: { host: Schema<"HostView"> }) {
  const { dialog, open, close } = useDialog();
  const [offers, devices] = [host.spec.usb ?? [], host.usb_devices ?? []];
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
    if (!devices.some((it) => matches(offer, it)))
      return <StateBadge state="unplugged" tone="warn" />;
    const isFree = host.dedicated?.some((it) => it.resource === `usb/${offer.name}` && it.free > 0);
    return <StateBadge state={isFree ? "free" : "assigned"} tone={isFree ? "neutral" : "ok"} />;
  };
  const offeredAs = (device: Schema<"UsbDevice">) => {
    const { id, serial, port } = device;
    const names = offers.filter((it) => matches(it, device)).map((it) => it.name);
    const selector = serial ? { id, serial } : { id, port };
    return names.join(", ") || edit("Offer", [{ name: "", selector, projects: [] }]);
  };
  return (
    <>
      <Section title="Offered to projects" actions={edit("Edit offers", [])}>
        <Table
          label="Offered USB devices"
          rows={offers}
          rowKey={(it) => it.name}
          empty={<EmptyState title="No USB device is offered" />}
          columns={[
            { header: "Name", cell: (it) => it.name },
            { header: "State", cell: state },
            { header: "Projects", cell: (it) => it.projects.join(", ") },
            {
              header: "Matches",
              secondary: true,
              cell: (it) => FIELDS.flatMap((field) => it.selector[field] ?? []).join(", "),
            },
          ]}
        />
      </Section>
      <Section title="Plugged in">
        <Table
          label="Plugged-in USB devices"
          rows={devices}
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
