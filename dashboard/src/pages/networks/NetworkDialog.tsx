// The form that creates or edits a managed network.

import { api, type Schema, unwrap } from "~/api";
import * as bounds from "~/api/bounds";
import { ifUnchanged, useDraft } from "~/pages/alerts/draft";
import { SiteSelectorField } from "~/pages/sites/SiteField";
import { Binding } from "~/pages/vm-form/binding";
import { DeviceList } from "~/pages/vm-form/DeviceFields";
import {
  CheckboxField,
  FormDialog,
  LabelsField,
  ListField,
  NumberField,
  ProjectField,
  SelectField,
  TextField,
} from "~/ui";
import "~/pages/vm-form/vm-form.css";
import { NETWORK_PATH, type Network } from "./network";

type Link = Schema<"NetworkLink">;
type Spec = Binding<Schema<"NetworkSpec">>;

const LINKS: Record<Link["type"], Link> = {
  vxlan: { type: "vxlan", nat: true },
  nat: { type: "nat" },
  vlan: { type: "vlan", uplink: "", vlan: Number.NaN },
  bridge: { type: "bridge", bridge: "" },
};

function LinkFields({ spec }: { spec: Spec }) {
  const { link } = spec.value;
  const bind = <T extends Link>(it: T) =>
    new Binding(it, "/spec/link", (link) => spec.update({ link }));
  return (
    <>
      <SelectField
        label="Type"
        name="/spec/link"
        value={link.type}
        onChange={(type) => spec.update({ link: LINKS[type], encryption: undefined })}
        options={[
          { value: "vxlan", label: "VXLAN overlay between hosts" },
          { value: "nat", label: "NAT on each host" },
          { value: "vlan", label: "VLAN on an uplink" },
          { value: "bridge", label: "Existing bridge" },
        ]}
      />
      {link.type === "vxlan" && (
        <>
          <CheckboxField label="Outbound NAT" {...bind(link).field<boolean>("nat", false)} />
          <EncryptionFields spec={spec} />
        </>
      )}
      {link.type === "bridge" && (
        <TextField label="Bridge" required {...bind(link).text("bridge")} />
      )}
      {link.type === "vlan" && (
        <div className="vm-form-fields">
          <TextField label="Uplink" required {...bind(link).text("uplink")} />
          <NumberField
            label="VLAN"
            required
            {...bounds.NetworkLink.vlan}
            {...bind(link).number("vlan")}
          />
        </div>
      )}
    </>
  );
}

function EncryptionFields({ spec }: { spec: Spec }) {
  const { encryption } = spec.value;
  const fields =
    encryption &&
    new Binding(encryption, "/spec/encryption", (encryption) => spec.update({ encryption }));
  return (
    <>
      <CheckboxField
        label="Encrypt with WireGuard"
        name="/spec/encryption"
        value={Boolean(encryption)}
        onChange={(isOn) => spec.update({ encryption: isOn ? {} : undefined })}
      />
      {fields && (
        <>
          <NumberField
            label="WireGuard port"
            placeholder="51820"
            {...bounds.OverlayEncryption.port}
            {...fields.number("port")}
          />
          <DeviceList
            noun="hub"
            initial={{ host: "", address: "" }}
            {...fields.field<Schema<"OverlayHub">[]>("hubs", [])}
          >
            {(it) => (
              <div className="vm-form-fields">
                <TextField label="Host" required {...it.text("host")} />
                <TextField
                  label="Public address"
                  hint="Where sites behind NAT reach the host"
                  required
                  {...it.text("address")}
                />
              </div>
            )}
          </DeviceList>
        </>
      )}
    </>
  );
}

function SubnetFields({ subnet }: { subnet: Binding<Schema<"Subnet">> }) {
  return (
    <>
      <div className="vm-form-fields">
        <TextField label="Prefix" required placeholder="10.20.0.0/24" {...subnet.text("cidr")} />
        <TextField label="Gateway" hint="Automatic with NAT" {...subnet.text("gateway")} />
        <TextField
          label="Served from"
          hint="Where hosts answer DHCP and DNS without NAT"
          {...subnet.text("server")}
        />
        <ListField
          label="Excluded"
          hint="Addresses, or ranges as first-last"
          {...subnet.field<string[]>("excluded", [])}
        />
      </div>
      <DeviceList
        noun="reservation"
        initial={{ address: "", project: "default", vm: "" }}
        {...subnet.field<Schema<"AddressReservation">[]>("reservations", [])}
      >
        {(it) => (
          <div className="vm-form-fields">
            <TextField label="Address" required {...it.text("address")} />
            <ProjectField {...it.text("project")} />
            <TextField label="VM" required {...it.text("vm")} />
          </div>
        )}
      </DeviceList>
    </>
  );
}

function ForwardFields({ spec }: { spec: Spec }) {
  return (
    <DeviceList
      noun="port forward"
      initial={{ protocol: "tcp", host_port: 8080, project: "default", vm: "", port: 80 }}
      {...spec.field<Schema<"PortForward">[]>("forwards", [])}
    >
      {(it) => (
        <div className="vm-form-fields">
          <SelectField<string> label="Protocol" options={["tcp", "udp"]} {...it.text("protocol")} />
          <NumberField
            label="Host port"
            required
            {...bounds.PortForward.host_port}
            {...it.number("host_port")}
          />
          <ProjectField {...it.text("project")} />
          <TextField label="VM" required {...it.text("vm")} />
          <NumberField
            label="Guest port"
            required
            {...bounds.PortForward.port}
            {...it.number("port")}
          />
        </div>
      )}
    </DeviceList>
  );
}

/** Edits `old`, or creates a network. */
export function NetworkDialog({ old, onClose }: { old?: Network; onClose: () => void }) {
  const { body, nameField, setSpec } = useDraft(old, {
    link: LINKS.vxlan,
    subnets: [{ cidr: "" }],
  });
  const spec = new Binding(body.spec, "/spec", setSpec);
  const { link, forwards } = body.spec;
  const hasNat = link.type === "nat" || (link.type === "vxlan" && link.nat);
  const save = () =>
    old
      ? unwrap(
          api.PUT(NETWORK_PATH, {
            params: { path: { network: old.id }, header: ifUnchanged(old) },
            body,
          }),
        )
      : unwrap(api.POST("/api/v1/networks", { body }));
  return (
    <FormDialog
      wide
      title={old ? `Edit network ${old.name}` : "Create network"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...nameField} />
      <LinkFields spec={spec} />
      <DeviceList
        noun="subnet"
        initial={{ cidr: "" }}
        {...spec.field<Schema<"Subnet">[]>("subnets", [])}
      >
        {(subnet) => <SubnetFields subnet={subnet} />}
      </DeviceList>
      {(hasNat || forwards?.[0]) && <ForwardFields spec={spec} />}
      <CheckboxField
        label="Serve DHCP and DNS"
        hint="Otherwise cloud-init sets static addresses"
        {...spec.field<boolean>("dhcp", true)}
      />
      <div className="vm-form-fields">
        <ListField label="Projects" placeholder="All" {...spec.field<string[]>("projects", [])} />
        <SiteSelectorField
          hint="Other sites may then use the same subnets"
          {...spec.field("host_selector", {})}
        />
        <LabelsField
          label="Host labels"
          hint="Empty selects all hosts"
          {...spec.field("host_selector", {})}
        />
        <ListField label="DNS servers" {...spec.field<string[]>("dns_servers", [])} />
        <TextField label="Domain" placeholder="novacron.internal" {...spec.text("domain")} />
        <NumberField
          label="MTU"
          {...bounds.NetworkSpec.mtu}
          placeholder="Automatic"
          {...spec.number("mtu")}
        />
      </div>
    </FormDialog>
  );
}
