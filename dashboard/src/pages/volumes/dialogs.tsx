// Dialogs that create, grow, move and delete volumes.

import { useState } from "react";
import { api, type Schema, unwrap, useList, usePermissions, useProject } from "~/api";
import { watchOperation } from "~/api/live/operations";
import { formatBytes } from "~/lib/format";
import { offerUndo } from "~/pages/trash/restore";
import { ConfirmDialog, FormDialog, ProjectField, SelectField, SizeField, TextField } from "~/ui";

type Props = { volume: Schema<"VolumeView">; onClose: () => void };

const target = ({ id, project }: Props["volume"]) => ({ path: { volume: id }, query: { project } });

/** Creates an empty volume. Users who cannot list hosts type the host's name. */
export function CreateVolumeDialog({ onClose }: Pick<Props, "onClose">) {
  const [project, setProject] = useState(useProject().current);
  const [name, setName] = useState("");
  const [host, setHost] = useState("");
  const [pool, setPool] = useState("");
  const [size, setSize] = useState(10 * 2 ** 30);
  const seesHosts = usePermissions().can("read", "hosts");
  const hosts = useList("/api/v1/hosts", {}, { all: true, enabled: seesHosts });
  const hostField = {
    label: "Host",
    name: "/spec/host",
    hint: "Only VMs on this host can use the volume, unless the pool is shared",
    required: !pool,
    value: host,
    onChange: setHost,
  };
  const body = { name, spec: { host: host || undefined, size, pool: pool || undefined } };
  const create = () =>
    unwrap(api.POST("/api/v1/volumes", { params: { query: { project } }, body }));
  return (
    <FormDialog
      title="Create volume"
      submitLabel="Create"
      needs={["write", "volumes", project]}
      onSubmit={create}
      onClose={onClose}
    >
      <TextField label="Name" name="/name" required value={name} onChange={setName} />
      <ProjectField value={project} onChange={setProject} />
      <SizeField label="Size" name="/spec/size" required value={size} onChange={setSize} />
      {seesHosts ? (
        <SelectField {...hostField} options={hosts.items.map((it) => it.name).sort()} />
      ) : (
        <TextField {...hostField} />
      )}
      <TextField
        label="Storage pool"
        name="/spec/pool"
        hint="Leave empty for the default pool"
        value={pool}
        onChange={setPool}
      />
    </FormDialog>
  );
}

/** Grows a volume. */
export function GrowVolumeDialog({ volume, onClose }: Props) {
  const [size, setSize] = useState(volume.spec.size);
  const grow = () =>
    unwrap(api.POST("/api/v1/volumes/{volume}/resize", { params: target(volume), body: { size } }));
  return (
    <FormDialog
      title={`Grow volume ${volume.name}`}
      submitLabel="Grow"
      onSubmit={grow}
      onClose={onClose}
    >
      <SizeField
        label="Size"
        name="/size"
        required
        hint={`Now ${formatBytes(volume.spec.size)}. A volume cannot shrink.`}
        value={size}
        onChange={setSize}
      />
    </FormDialog>
  );
}

/** Starts the operation that moves a volume to another pool. */
export function MoveVolumeDialog({ volume, onClose }: Props) {
  const [pool, setPool] = useState("");
  const [host, setHost] = useState("");
  async function move() {
    const body = { pool: pool || null, host: host || null };
    const moving = await unwrap(
      api.POST("/api/v1/volumes/{volume}/move", { params: target(volume), body }),
    );
    if (!moving.operation || moving.spec.pool === body.pool) return;
    const params = { path: { operation: moving.operation.id }, query: { project: volume.project } };
    watchOperation(await unwrap(api.GET("/api/v1/operations/{operation}", { params })));
  }
  return (
    <FormDialog
      title={`Move volume ${volume.name}`}
      submitLabel="Move"
      onSubmit={move}
      onClose={onClose}
    >
      <TextField
        label="Storage pool"
        name="/pool"
        hint="Leave empty for the default pool"
        value={pool}
        onChange={setPool}
      />
      {!volume.host && (
        <TextField
          label="Host"
          name="/host"
          hint="Stores the volume, unless the new pool is shared"
          value={host}
          onChange={setHost}
        />
      )}
    </FormDialog>
  );
}

/** Deletes a volume after the user has typed its name. */
export function DeleteVolumeDialog({ volume, onClose }: Props) {
  const remove = () =>
    unwrap(api.DELETE("/api/v1/volumes/{volume}", { params: target(volume) })).then(() =>
      offerUndo(volume),
    );
  return (
    <ConfirmDialog
      title={`Delete volume ${volume.name}`}
      confirmLabel="Delete volume"
      typed={volume.name}
      onConfirm={remove}
      onClose={onClose}
    >
      The volume can be brought back only while it is in the trash.
    </ConfirmDialog>
  );
}
