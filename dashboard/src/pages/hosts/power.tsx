// The dialogs for a host's BMC, and for its power.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import * as bounds from "~/api/bounds";
import { plural } from "~/lib/format";
import { Binding } from "~/pages/vm-form/binding";
import {
  CheckboxField,
  ConfirmDialog,
  FormDialog,
  Loaded,
  NumberField,
  SelectField,
  TextField,
  toast,
} from "~/ui";
import type { HostDialogProps } from "./dialogs";

const BMC_PATH = "/api/v1/hosts/{host}/bmc";
const POWER_PATH = "/api/v1/hosts/{host}/power";

const PROTOCOLS: { value: Schema<"BmcProtocol">; label: string }[] = [
  { value: "ipmi", label: "IPMI" },
  { value: "redfish", label: "Redfish" },
];
const ACTIONS: { value: Schema<"PowerAction">; label: string }[] = [
  { value: "on", label: "Power on" },
  { value: "off", label: "Power off" },
  { value: "cycle", label: "Power off, then on" },
];

/** Sets a host's BMC. The API never returns the password, so every change needs it again. */
export function BmcDialog({ host, onClose }: HostDialogProps) {
  const [settings, setSettings] = useState<Schema<"BmcSettings">>(
    host.bmc ?? { protocol: "ipmi", address: "", user: "" },
  );
  const [password, setPassword] = useState("");
  const bmc = new Binding(settings, "/settings", setSettings);
  const isIpmi = settings.protocol === "ipmi";
  const request = { params: { path: { host: host.id } }, body: { settings, password } };
  return (
    <FormDialog
      title={`BMC of ${host.name}`}
      submitLabel="Save"
      onSubmit={() => unwrap(api.PUT(BMC_PATH, request))}
      onClose={onClose}
    >
      <p>The other hosts of the site talk to the BMC, and receive its password.</p>
      <SelectField
        label="Protocol"
        options={PROTOCOLS}
        value={settings.protocol}
        onChange={(protocol) =>
          bmc.update({ protocol, system: undefined, insecure: false, cipher_suite: undefined })
        }
      />
      <TextField
        label="Address"
        required
        hint={`With a port, such as 192.168.12.21:${isIpmi ? 623 : 443}`}
        {...bmc.text("address")}
      />
      <TextField label="User" required {...bmc.text("user")} />
      <TextField
        label="Password"
        name="/password"
        type="password"
        autoComplete="new-password"
        required
        value={password}
        onChange={setPassword}
      />
      {isIpmi ? (
        <NumberField
          label="Cipher suite"
          placeholder="Automatic"
          {...bounds.BmcSettings.cipher_suite}
          {...bmc.number("cipher_suite")}
        />
      ) : (
        <>
          <TextField
            label="System"
            required
            hint="The last part of the host's path below /redfish/v1/Systems"
            {...bmc.text("system")}
          />
          <CheckboxField label="Accept any certificate" {...bmc.field("insecure", false)} />
        </>
      )}
      <CheckboxField
        label="Let automatic consolidation power the host off while it is empty"
        {...bmc.field("power_off_when_empty", false)}
      />
    </FormDialog>
  );
}

/** Forgets a host's BMC. */
export function RemoveBmcDialog({ host, onClose }: HostDialogProps) {
  return (
    <ConfirmDialog
      title={`Forget the BMC of ${host.name}`}
      confirmLabel="Forget"
      onConfirm={() => unwrap(api.DELETE(BMC_PATH, { params: { path: { host: host.id } } }))}
      onClose={onClose}
    >
      Its settings and password are deleted. The host can then no longer be switched or fenced.
    </ConfirmDialog>
  );
}

function ForceField(props: { vms: number; value: boolean; onChange: (value: boolean) => void }) {
  const { vms, ...field } = props;
  if (vms === 0) return null;
  return (
    <CheckboxField label={`Cut the power even if it is up with ${plural(vms, "VM")}`} {...field} />
  );
}

/** Shows what the BMC says about a host's power, and switches it. */
export function PowerDialog({ host, onClose }: HostDialogProps) {
  const [action, setAction] = useState<Schema<"PowerAction">>("on");
  const [force, setForce] = useState(false);
  const params = { path: { host: host.id } };
  // Each reading logs in to the BMC, which may lock its user out, so none is repeated.
  const reading = useQuery({
    queryKey: ["host-power", host.id],
    queryFn: () => unwrap(api.GET(POWER_PATH, { params })),
    gcTime: 0,
    retry: false,
    refetchOnWindowFocus: false,
    refetchOnReconnect: false,
  });
  async function submit() {
    const { power } = await unwrap(api.POST(POWER_PATH, { params, body: { action, force } }));
    toast(`${host.name} is ${power}`);
  }
  return (
    <FormDialog
      title={`Power of ${host.name}`}
      submitLabel="Switch"
      danger={action !== "on"}
      onSubmit={submit}
      onClose={onClose}
    >
      <Loaded query={reading}>
        {({ power, via }) => (
          <p>
            The BMC told {via.name} that {host.name} is <strong>{power}</strong>.
          </p>
        )}
      </Loaded>
      <SelectField
        label="Action"
        hint={action !== "on" && "The host and its guests get no time to shut down"}
        options={ACTIONS}
        value={action}
        onChange={setAction}
      />
      {action !== "on" && <ForceField vms={host.vms} value={force} onChange={setForce} />}
    </FormDialog>
  );
}

/** Powers a host off, and fails its HA VMs over. */
export function FenceDialog({ host, onClose }: HostDialogProps) {
  const [force, setForce] = useState(false);
  async function fence() {
    const request = { params: { path: { host: host.id } }, body: { force } };
    await unwrap(api.POST("/api/v1/hosts/{host}/fence", request));
    toast(`${host.name} is off`);
  }
  return (
    <ConfirmDialog
      title={`Fence ${host.name}`}
      confirmLabel="Fence"
      typed={host.name}
      onConfirm={fence}
      onClose={onClose}
    >
      <p>
        The BMC cuts the host's power. Its high-availability VMs then restart on other hosts,
        without the data that only this host has. This can take three minutes, and the host stays
        off.
      </p>
      <ForceField vms={host.vms} value={force} onChange={setForce} />
    </ConfirmDialog>
  );
}
