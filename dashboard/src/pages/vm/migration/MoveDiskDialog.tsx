// The dialog that moves one disk of a VM to another pool.

import { useState } from "react";
import { api, unwrap } from "~/api";
import { FormDialog, TextField } from "~/ui";
import { type Vm, vmParams } from "../vm";

type Props = { vm: Vm; disk: string; onClose: () => void };

/** Starts the move of `disk`, which is the name of a data disk or "root". */
export function MoveDiskDialog({ vm, disk, onClose }: Props) {
  const [pool, setPool] = useState("");
  const body = { disk, pool: pool || null };
  const move = () =>
    unwrap(api.POST("/api/v1/vms/{vm}/move-disks", { params: vmParams(vm), body }));
  return (
    <FormDialog title={`Move disk ${disk}`} submitLabel="Move" onSubmit={move} onClose={onClose}>
      <TextField
        label="Storage pool"
        name="/pool"
        hint="Leave empty for the default pool. The guest keeps running."
        value={pool}
        onChange={setPool}
      />
    </FormDialog>
  );
}
