// Offers the ways to replace the disks that a VM's host has lost.

import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import { sentenceCase } from "~/lib/format";
import { Button, ConfirmDialog, Notice, Time } from "~/ui";
import { type Vm, vmParams } from "./vm";

const LABELS = { replica: "Use the replica", backup: "Use the backup", empty: "Use empty disks" };

/** Lists the choices, newest data first. Each needs a confirmation. */
export function MissingDisksNotice({ vm, missing }: { vm: Vm; missing: Schema<"MissingDisks"> }) {
  const [chosen, setChosen] = useState<Schema<"DiskRecoveryOption">>();
  const recover = (from: Schema<"DiskSource">) =>
    unwrap(api.POST("/api/v1/vms/{vm}/recover", { params: vmParams(vm), body: { from } }));
  return (
    <>
      {missing.options.map((option) => (
        <Notice
          key={option.from}
          tone="warn"
          title={sentenceCase(option.effect)}
          action={
            <Button
              small
              needs={["write", "vms", vm.project]}
              disabledReason={option.obstacle}
              onClick={() => setChosen(option)}
            >
              {LABELS[option.from]}
            </Button>
          }
        >
          {option.at && (
            <>
              This copy was made <Time at={option.at} />.
            </>
          )}
        </Notice>
      ))}
      {chosen && (
        <ConfirmDialog
          title={`Recover ${vm.name}`}
          confirmLabel={LABELS[chosen.from]}
          typed={chosen.from === "empty" ? vm.name : undefined}
          onConfirm={() => recover(chosen.from)}
          onClose={() => setChosen(undefined)}
        >
          The VM will {chosen.effect}. A replica or backup that you pass over is kept.
        </ConfirmDialog>
      )}
    </>
  );
}
