// The form that creates or edits a storage pool.

import { api, type Schema, unwrap } from "~/api";
import { ifUnchanged, useDraft } from "~/pages/alerts/draft";
import { ListField } from "~/pages/metrics/fields";
import { SiteSelectorField } from "~/pages/sites/SiteField";
import { FormDialog, LabelsField, NumberField, SelectField, TextField } from "~/ui";

export type Pool = Schema<"StoragePoolView">;
type Backend = Schema<"PoolBackend">;

export const BACKENDS: Record<Backend["kind"], string> = {
  "shared-directory": "Shared directory",
  rbd: "Ceph RBD",
  iscsi: "iSCSI",
  "nvme-tcp": "NVMe/TCP",
  "shared-device": "Fibre Channel or other shared device",
  "local-directory": "Local directory",
  "lvm-thin": "LVM thin pool",
  zfs: "ZFS",
};

const LOCAL: Backend["kind"][] = ["local-directory", "lvm-thin", "zfs"];

const CACHE_MODES = ["auto", "none", "writeback", "writethrough", "directsync"];

const FROM_DRIVES = "If a host lacks it, format drives on that host's page afterwards";

function blank(kind: Backend["kind"]): Backend {
  if (kind === "rbd") return { kind, monitors: [], pool: "", user: "" };
  if (kind === "iscsi") return { kind, portals: [], target: "", lun: 0 };
  if (kind === "nvme-tcp") return { kind, portals: [], subsystem: "", namespace: 1 };
  if (kind === "shared-device") return { kind, device: "" };
  if (kind === "lvm-thin") return { kind, volume_group: "", thin_pool: "" };
  return kind === "zfs" ? { kind, dataset: "" } : { kind, path: "" };
}

/** Returns the label of the field for the pool's key, if it has one. */
function keyLabel(backend: Backend) {
  if (backend.kind === "iscsi") return backend.user ? "CHAP password" : undefined;
  return { rbd: "Ceph key", "nvme-tcp": "Host key" }[backend.kind as string];
}

type BackendProps = { value: Backend; onChange: (to: Backend) => void; exists: boolean };

function BackendFields({ value, onChange, exists }: BackendProps) {
  const bind = (key: string, text: string) => ({
    name: `/spec/backend/${key}`,
    required: true,
    disabled: exists && key !== "user",
    value: text,
    onChange: (text: string) => onChange({ ...value, [key]: text }),
  });
  if (value.kind === "iscsi" || value.kind === "nvme-tcp") {
    const number = (key: string, count: number) => ({
      name: `/spec/backend/${key}`,
      disabled: exists,
      value: count,
      onChange: (count: number) => onChange({ ...value, [key]: count }),
    });
    return (
      <>
        <ListField
          label="Portals"
          name="/spec/backend/portals"
          hint="IP or IP:PORT for each path, separated by commas"
          value={value.portals}
          onChange={(portals) => onChange({ ...value, portals })}
        />
        {value.kind === "iscsi" ? (
          <>
            <TextField label="Target" hint="Its IQN" {...bind("target", value.target)} />
            <NumberField label="LUN" min={0} {...number("lun", value.lun)} />
            <TextField
              label="CHAP user"
              hint="Optional"
              name="/spec/backend/user"
              value={value.user ?? ""}
              onChange={(user) => onChange({ ...value, user: user || null })}
            />
          </>
        ) : (
          <>
            <TextField label="Subsystem" hint="Its NQN" {...bind("subsystem", value.subsystem)} />
            <NumberField label="Namespace" min={1} {...number("namespace", value.namespace)} />
          </>
        )}
      </>
    );
  }
  if (value.kind === "shared-device")
    return (
      <TextField
        label="Device"
        hint="A link in /dev/disk/by-id"
        {...bind("device", value.device)}
      />
    );
  if (value.kind === "zfs")
    return <TextField label="Dataset" hint={FROM_DRIVES} {...bind("dataset", value.dataset)} />;
  if (value.kind === "lvm-thin")
    return (
      <>
        <TextField label="Volume group" {...bind("volume_group", value.volume_group)} />
        <TextField label="Thin pool" hint={FROM_DRIVES} {...bind("thin_pool", value.thin_pool)} />
      </>
    );
  if (value.kind !== "rbd") {
    const hint =
      value.kind === "shared-directory"
        ? "Mount the storage there on each host first, or use /var/lib/novacron/pools/NAME with an export"
        : "Mount the storage there on each host first";
    return <TextField label="Path" hint={hint} {...bind("path", value.path)} />;
  }
  return (
    <>
      <ListField
        label="Monitors"
        name="/spec/backend/monitors"
        hint="HOST or HOST:PORT, separated by commas"
        value={value.monitors}
        onChange={(monitors) => onChange({ ...value, monitors })}
      />
      <TextField label="Ceph pool" {...bind("pool", value.pool)} />
      <TextField label="Ceph user" hint="Without “client.”" {...bind("user", value.user)} />
    </>
  );
}

/** Creates a pool, or edits `old`. */
export function PoolDialog({ old, onClose }: { old?: Pool; onClose: () => void }) {
  const { body, nameField, bind, setSpec } = useDraft(old, { backend: blank("shared-directory") });
  const { spec } = body;
  const secret = keyLabel(spec.backend);
  const save = () =>
    old
      ? unwrap(
          api.PUT("/api/v1/pools/{pool}", {
            params: { path: { pool: old.id }, header: ifUnchanged(old) },
            body,
          }),
        )
      : unwrap(api.POST("/api/v1/pools", { body }));
  function setKind(kind: string) {
    const backend = blank(kind as Backend["kind"]);
    setSpec({ ...spec, backend, nfs: null, key: null, passphrase: null, overcommit_percent: null });
  }
  return (
    <FormDialog
      title={old ? `Edit pool ${old.name}` : "Create pool"}
      submitLabel="Save"
      onSubmit={save}
      onClose={onClose}
    >
      <TextField {...nameField} />
      <SelectField
        label="Type"
        disabled={Boolean(old)}
        options={Object.entries(BACKENDS).map(([value, label]) => ({ value, label }))}
        value={spec.backend.kind}
        onChange={setKind}
      />
      <BackendFields {...bind("backend")} exists={Boolean(old)} />
      {spec.backend.kind === "shared-directory" && (
        <TextField
          label="NFS export"
          name="/spec/nfs/source"
          hint="Optional, such as nas:/vms; the hosts mount it"
          value={spec.nfs?.source ?? ""}
          onChange={(source) => setSpec({ ...spec, nfs: source ? { ...spec.nfs, source } : null })}
        />
      )}
      {spec.nfs && (
        <SelectField
          label="NFS version"
          options={[{ value: "", label: "The server's newest" }, "4.1", "4.2"]}
          value={spec.nfs.version ?? ""}
          onChange={(version) =>
            spec.nfs && setSpec({ ...spec, nfs: { ...spec.nfs, version: version || null } })
          }
        />
      )}
      {secret && (
        <TextField
          label={secret}
          name="/spec/key"
          type="password"
          autoComplete="new-password"
          placeholder={old && "Unchanged"}
          required={!old && spec.backend.kind !== "nvme-tcp"}
          value={spec.key ?? ""}
          onChange={(key) => setSpec({ ...spec, key: key || null })}
        />
      )}
      {!LOCAL.includes(spec.backend.kind) && (!old || old.hosts_ready === 0) && (
        <TextField
          label="Encryption passphrase"
          name="/spec/passphrase"
          type="password"
          autoComplete="new-password"
          hint="Optional; at least 32 random characters. Keep a copy, because it cannot be shown or changed later"
          value={spec.passphrase ?? ""}
          onChange={(passphrase) => setSpec({ ...spec, passphrase: passphrase || null })}
        />
      )}
      {!LOCAL.includes(spec.backend.kind) && old?.hosts_ready === 0 && (
        <TextField
          label="Take over from cluster"
          name="/spec/take_over_from"
          hint="The ID of a cluster that has used this storage; its hosts then stop using it"
          value={spec.take_over_from ?? ""}
          onChange={(id) => setSpec({ ...spec, take_over_from: id || null })}
        />
      )}
      <SiteSelectorField {...bind("host_labels")} value={spec.host_labels ?? {}} />
      <LabelsField
        label="Host labels"
        hint="Empty for all hosts"
        {...bind("host_labels")}
        value={spec.host_labels ?? {}}
      />
      <ListField label="Projects" hint="Separated by commas; empty for all" {...bind("projects")} />
      <SelectField
        label="Cache mode"
        hint="For disks that set auto; auto uses direct I/O where possible"
        options={CACHE_MODES.map((value) => ({ value, label: value }))}
        value={spec.cache ?? "auto"}
        onChange={(cache) => setSpec({ ...spec, cache: cache as Schema<"DiskCache"> })}
      />
      {!LOCAL.includes(spec.backend.kind) && (
        <NumberField
          label="Overcommit (%)"
          name="/spec/overcommit_percent"
          hint="Above 100, the disks can outgrow the storage"
          min={1}
          value={spec.overcommit_percent ?? Number.NaN}
          onChange={(percent) => setSpec({ ...spec, overcommit_percent: percent || null })}
        />
      )}
    </FormDialog>
  );
}
