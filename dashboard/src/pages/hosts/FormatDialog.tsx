// The form that makes the storage of an LVM-thin or ZFS pool from a host's drives.

import { Fragment, useState } from "react";
import { api, type Schema, unwrap, useList } from "~/api";
import { formatBytes } from "~/lib/format";
import { CheckboxField, FormDialog, Notice, SelectField, TextField } from "~/ui";

type Drive = Schema<"Drive">;
type Props = { host: Schema<"HostView">; drives: Drive[]; onDone: () => void; onClose: () => void };

const REDUNDANCIES: Record<Schema<"Redundancy"> | "", string> = {
  "": "As suits the number of drives",
  none: "None: the pool is lost with any drive",
  mirror: "Mirror: one drive of each pair may fail",
  parity: "Parity: one drive may fail",
  "double-parity": "Double parity: two drives may fail",
};

const SAN = ["iscsi", "nvme-tcp", "shared-device"];

export function FormatDialog({ host, drives, onDone, onClose }: Props) {
  const all = useList("/api/v1/pools", {}, { all: true }).items;
  const pools = all.filter(({ spec }) => ["lvm-thin", "zfs", ...SAN].includes(spec.backend.kind));
  const [picked, setPicked] = useState<string>();
  const pool = picked ?? pools[0]?.name ?? "";
  const isSan = pools.some((it) => it.name === pool && SAN.includes(it.spec.backend.kind));
  const isLvm = pools.some((it) => it.name === pool && it.spec.backend.kind === "lvm-thin");
  const [wantsEncryption, setWantsEncryption] = useState(false);
  const [wantsAddition, setWantsAddition] = useState(false);
  const add = isLvm && wantsAddition;
  const isNew = !isSan && !add;
  const [lun, setLun] = useState("");
  const [redundancy, setRedundancy] = useState("");
  // The chosen drives, each with the text that confirms the loss of its data.
  const [chosen, setChosen] = useState<Record<string, string>>({});
  const unused = drives.filter((it) => it.used_by.length === 0 && it.signatures);
  function choose(name: string, isChosen: boolean) {
    const { [name]: _, ...others } = chosen;
    setChosen(isChosen ? { ...others, [name]: "" } : others);
  }
  async function format() {
    const body = {
      pool,
      drives: isSan ? [] : Object.keys(chosen),
      redundancy: ((isNew && redundancy) || null) as Schema<"Redundancy"> | null,
      encrypt: isNew && wantsEncryption,
      add,
      erase: (isSan ? [lun] : Object.values(chosen)).filter(Boolean),
    };
    const params = { path: { host: host.id } };
    await unwrap(api.POST("/api/v1/hosts/{host}/disks/format", { params, body }));
    onDone();
  }
  return (
    <FormDialog
      title={`Format drives of ${host.name}`}
      submitLabel="Format"
      onSubmit={format}
      onClose={onClose}
    >
      {pools.length === 0 && <Notice tone="warn" title="Create an LVM, ZFS or SAN pool first" />}
      <SelectField
        label="Pool"
        name="/pool"
        required
        options={pools.map(({ name }) => ({ value: name, label: name }))}
        value={pool}
        onChange={setPicked}
      />
      {isSan && (
        <TextField
          label="Device to erase"
          hint="Leave this empty, unless an error says that the device holds data"
          value={lun}
          onChange={setLun}
        />
      )}
      {!isSan && unused.length === 0 && <Notice tone="warn" title="The host has no unused drive" />}
      {(isSan ? [] : unused).map(({ name, model, serial, size, signatures }) => (
        <Fragment key={name}>
          <CheckboxField
            label={[name, model, formatBytes(size)].filter(Boolean).join(", ")}
            hint={signatures?.length ? `Holds ${signatures.join(", ")}` : "Empty"}
            value={name in chosen}
            onChange={(isChosen) => choose(name, isChosen)}
          />
          {name in chosen && Boolean(signatures?.length) && (
            <TextField
              label={`Type ${serial ?? name} to destroy the data on ${name}`}
              required
              value={chosen[name] ?? ""}
              onChange={(text) => setChosen({ ...chosen, [name]: text })}
            />
          )}
        </Fragment>
      ))}
      {isLvm && (
        <CheckboxField
          label="Add to the existing pool"
          hint="For example, to replace a drive that has failed"
          value={wantsAddition}
          onChange={setWantsAddition}
        />
      )}
      {isNew && (
        <CheckboxField
          label="Encrypt the pool"
          hint="Encrypted VMs need this. A site that encrypts its VMs always does it."
          value={wantsEncryption}
          onChange={setWantsEncryption}
        />
      )}
      <SelectField
        label="Redundancy"
        name="/redundancy"
        disabled={!isNew}
        options={Object.entries(REDUNDANCIES).map(([value, label]) => ({ value, label }))}
        value={redundancy}
        onChange={setRedundancy}
      />
    </FormDialog>
  );
}
