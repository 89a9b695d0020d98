// The mappings and options of a new batch.

import { type Schema, useApi, useList, usePermissions } from "~/api";
import * as bounds from "~/api/bounds";
import type { Binding } from "~/pages/vm-form/binding";
import { useImages } from "~/pages/vm-form/DeviceFields";
import { Card, CheckboxField, NumberField, SelectField, TextField } from "~/ui";
import type { BatchSpec, SourceVm } from "./batch";

const MANAGED_PREFIX = "network:";
const DEFAULT_POOL = "The host's own storage";

/** The replacement of a source's network. `null` removes its NICs. */
type Target = Schema<"Nic"> | null;

interface FieldsProps {
  spec: Binding<BatchSpec>;
  project: string;
}

interface TargetProps {
  network: string;
  /** The names of the managed networks. */
  managed: string[];
  value: Target | undefined;
  onChange: (value: Target) => void;
}

/** Returns the networks that need a mapping. A disconnected NIC is not imported. */
export function networksOf(vms: SourceVm[]): string[] {
  const nics = vms.flatMap((vm) => vm.nics).filter((nic) => nic.is_connected);
  return [...new Set(nics.map((nic) => nic.network))].sort();
}

/** Returns the datastores, storages or directories that hold the VMs' disks. */
export function storagesOf(vms: SourceVm[]): string[] {
  return [...new Set(vms.flatMap((vm) => vm.disks.map((disk) => disk.storage)))].sort();
}

function choiceOf(target: Target | undefined): string {
  if (target === undefined) return "";
  if (target === null) return "none";
  if (target.network) return MANAGED_PREFIX + target.network;
  return target.bridge == null ? "default" : "bridge";
}

function targetOf(choice: string): Target {
  if (choice === "none") return null;
  if (choice === "bridge") return { bridge: "" };
  return choice === "default" ? {} : { network: choice.slice(MANAGED_PREFIX.length) };
}

function TargetFields({ network, managed, value, onChange }: TargetProps) {
  return (
    <div className="grid">
      <SelectField<string>
        label={network}
        required
        value={choiceOf(value)}
        onChange={(choice) => onChange(targetOf(choice))}
        options={[
          { value: "default", label: "The default network" },
          ...managed.map((it) => ({ value: MANAGED_PREFIX + it, label: `Managed network ${it}` })),
          { value: "bridge", label: "A bridge" },
          { value: "none", label: "None: remove the NICs" },
        ]}
      />
      {value?.bridge != null && (
        <>
          <TextField
            label={`Bridge for ${network}`}
            required
            value={value.bridge}
            onChange={(bridge) => onChange({ ...value, bridge })}
          />
          <NumberField
            label={`VLAN for ${network}`}
            placeholder="None"
            {...bounds.Nic.vlan}
            value={value.vlan}
            onChange={(vlan) => onChange({ ...value, vlan: Number.isNaN(vlan) ? undefined : vlan })}
          />
        </>
      )}
    </div>
  );
}

/** Chooses a pool, or takes its name from users who may not list pools. */
function PoolField(field: { label: string; value: string; onChange: (pool: string) => void }) {
  const enabled = usePermissions().can("read", "pools");
  const names = useList("/api/v1/pools", {}, { all: true, enabled }).items.map((it) => it.name);
  if (!enabled) return <TextField placeholder={DEFAULT_POOL} {...field} />;
  return <SelectField options={[{ value: "", label: DEFAULT_POOL }, ...names]} {...field} />;
}

/** Maps each network and storage that `vms` use. */
export function MappingFields({ spec, project, vms }: FieldsProps & { vms: SourceVm[] }) {
  const managed = useApi("/api/v1/project-networks", { query: { project } }).data ?? [];
  const { networks = {}, pools = {} } = spec.value;
  return (
    <>
      <Card title="Networks">
        <p className="muted">
          A managed network drops traffic from addresses that it did not assign. Use a bridge for
          guests with static addresses.
        </p>
        {networksOf(vms).map((network) => (
          <TargetFields
            key={network}
            network={network}
            managed={managed.map((it) => it.name)}
            value={networks[network]}
            onChange={(target) => spec.update({ networks: { ...networks, [network]: target } })}
          />
        ))}
        {networksOf(vms).length === 0 && <p>The VMs have no connected NICs.</p>}
      </Card>
      <Card title="Storage pools">
        {storagesOf(vms).map((storage) => (
          <PoolField
            key={storage}
            label={storage}
            value={pools[storage] ?? ""}
            onChange={(pool) => spec.update({ pools: { ...pools, [storage]: pool } })}
          />
        ))}
      </Card>
    </>
  );
}

/** The settings of the copies and the cutovers. */
export function OptionFields({ spec, project }: FieldsProps) {
  const images = useImages(project);
  return (
    <div className="grid-2">
      <Card title="Copy">
        <NumberField
          label="VMs at once"
          placeholder="2"
          {...bounds.ImportBatchSpec.parallel}
          {...spec.number("parallel")}
        />
        <CheckboxField
          label="Test boot"
          hint="Boots each copy without a network, and discards what the guest writes"
          {...spec.field<boolean>("test", false)}
        />
        <CheckboxField
          label="Install virtio drivers"
          hint="Needs virt-v2v on the hosts, and adds to the downtime"
          {...spec.field<boolean>("convert", false)}
        />
        {spec.value.convert && (
          <SelectField
            label="Drivers for Windows"
            hint="An image of the virtio-win CD. Without it, Windows keeps its hardware."
            {...spec.text("drivers")}
            options={[{ value: "", label: "None" }, ...images.options]}
          />
        )}
      </Card>
      <Card title="Cutover">
        <NumberField
          label="Shutdown timeout (seconds)"
          placeholder="300"
          {...bounds.ImportBatchSpec.shutdown_timeout_s}
          {...spec.number("shutdown_timeout_s")}
        />
        <CheckboxField
          label="Power off a guest that does not shut down"
          hint="Otherwise its cutover fails"
          {...spec.field<boolean>("force_off", false)}
        />
        <CheckboxField
          label="Cut over automatically"
          hint="Shuts the VMs down on the source as soon as all are ready"
          {...spec.field<boolean>("cutover", false)}
        />
      </Card>
    </div>
  );
}
