// The NICs of a host, and the bonds, VLANs and bridges that are made of them.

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
  Notice,
  NumberField,
  Section,
  SelectField,
  StateBadge,
  Table,
  TextField,
} from "~/ui";
import type { HostDialogProps } from "./dialogs";
import { editSpec } from "./editSpec";
import "~/pages/vm-form/vm-form.css";

type Interface = Schema<"HostInterface">;
type Link = Schema<"InterfaceLink">;

const EMPTY_LINKS: Record<Link["kind"], Link> = {
  bond: { kind: "bond", ports: [], mode: "active-backup" },
  vlan: { kind: "vlan", parent: "", vlan: 1 },
  bridge: { kind: "bridge" },
};
const NOTICES = {
  pending: { tone: "info", title: "The host is trying a change" },
  degraded: { tone: "warn", title: "An interface is degraded" },
  failed: { tone: "danger", title: "The host keeps its previous interfaces" },
} as const;

function LinkFields({ item }: { item: Binding<Interface> }) {
  const { link } = item.value;
  const bind = <T extends Link>(value: T) =>
    new Binding(value, `${item.pointer}/link`, (next) => item.update({ link: next }));
  const mtu = <NumberField label="MTU" hint="Optional" {...item.number("mtu")} />;
  switch (link.kind) {
    case "bond":
      return (
        <>
          <ListField
            label="NICs"
            hint="Separated by commas"
            {...bind(link).field<string[]>("ports", [])}
          />
          <SelectField
            label="Mode"
            options={[
              { value: "active-backup", label: "Active-backup, for any switch" },
              { value: "lacp", label: "LACP" },
            ]}
            {...bind(link).field("mode", "active-backup")}
          />
          {mtu}
        </>
      );
    case "vlan":
      return (
        <>
          <TextField label="Parent" required hint="A NIC or bond" {...bind(link).text("parent")} />
          <NumberField label="VLAN" required {...bind(link).number("vlan")} />
          {mtu}
        </>
      );
    case "bridge":
      return (
        <TextField label="Port" hint="A NIC, bond or VLAN; optional" {...bind(link).text("port")} />
      );
  }
}

function InterfacesDialog({ host, onClose }: HostDialogProps) {
  const [original] = useState(host.spec.interfaces);
  // After a restore of the control plane, only the host knows its interfaces.
  const [interfaces, setInterfaces] = useState(original ?? host.interfaces?.applied ?? []);
  const save = () =>
    editSpec(host.id, (spec) => {
      if (JSON.stringify(spec.interfaces) !== JSON.stringify(original))
        throw new ApiError(409, { detail: "the interfaces have changed; open this dialog again" });
      return { ...spec, interfaces };
    });
  return (
    <FormDialog
      title={`Interfaces of ${host.name}`}
      submitLabel="Apply"
      onSubmit={save}
      onClose={onClose}
    >
      <Notice>
        A bond or bridge takes over the addresses of its ports. The host rolls the change back if it
        cannot reach the control plane for 30 seconds.
      </Notice>
      <DeviceList<Interface>
        noun="interface"
        name="/spec/interfaces"
        initial={{ name: "", link: EMPTY_LINKS.bond }}
        value={interfaces}
        onChange={setInterfaces}
      >
        {(item) => (
          <>
            <TextField label="Name" required {...item.text("name")} />
            <SelectField
              label="Type"
              name={`${item.pointer}/link/kind`}
              value={item.value.link.kind}
              options={[
                { value: "bond", label: "Bond" },
                { value: "vlan", label: "VLAN" },
                { value: "bridge", label: "Bridge" },
              ]}
              onChange={(kind) => item.update({ link: EMPTY_LINKS[kind], mtu: undefined })}
            />
            <LinkFields item={item} />
            <ListField
              label="Further addresses"
              hint="Optional, such as 10.20.0.1/24"
              {...item.field<string[]>("addresses", [])}
            />
          </>
        )}
      </DeviceList>
    </FormDialog>
  );
}

/** Lists the host's interfaces, and says whether a change of them is in effect. */
export function HostInterfaces({ host }: { host: Schema<"HostView"> }) {
  const { dialog, open, close } = useDialog();
  const { state = "ready", reason, applied = [], links = [] } = host.interfaces ?? {};
  const management = (name: string) => {
    if (!applied.some((it) => it.name === name)) return "No";
    const isDeleted = host.spec.interfaces?.every((it) => it.name !== name);
    return isDeleted ? <StateBadge state="pending deletion" tone="warn" /> : "Yes";
  };
  const edit = (
    <Button
      small
      needs={["write", "networks"]}
      onClick={() => open(<InterfacesDialog host={host} onClose={close} />)}
    >
      Edit interfaces
    </Button>
  );
  return (
    <Section title="Interfaces" actions={host.interfaces && edit}>
      {state !== "ready" && <Notice {...NOTICES[state]}>{reason}</Notice>}
      <Table
        label="Interfaces"
        rows={links}
        rowKey={(it) => it.name}
        empty={<EmptyState title="The host's network service is not running" />}
        columns={[
          { header: "Name", cell: (it) => it.name },
          { header: "Type", cell: (it) => it.kind ?? "NIC" },
          {
            header: "Link",
            cell: (it) => (
              <StateBadge
                state={it.has_carrier ? "up" : "down"}
                tone={it.has_carrier ? "ok" : "neutral"}
              />
            ),
          },
          { header: "Port of", cell: (it) => it.master ?? MISSING },
          { header: "MTU", secondary: true, cell: (it) => it.mtu },
          { header: "Addresses", cell: (it) => it.addresses.join(", ") || MISSING },
          {
            header: "Managed",
            secondary: true,
            cell: ({ name }) => management(name),
          },
        ]}
      />
      {dialog}
    </Section>
  );
}
