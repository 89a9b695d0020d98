// The backups of one VM.

import { Archive } from "lucide-react";
import { useState } from "react";
import { type Schema, useList } from "~/api";
import { Button, Section } from "~/ui";
import { BackupDialog } from "./BackupDialog";
import { BackupTable } from "./BackupTable";

/** Lists a VM's backups and starts new ones. */
export function VmBackupsTab({ vm }: { vm: Schema<"VmView"> }) {
  const backups = useList(
    "/api/v1/backups",
    { project: vm.project, vm: vm.id },
    { keepPrevious: false },
  );
  const [starting, setStarting] = useState(false);
  return (
    <Section
      title="Backups"
      description={vm.spec.rpo && `The recovery point objective is ${vm.spec.rpo}.`}
      actions={
        <Button
          variant="primary"
          icon={Archive}
          needs={["write", "backups", vm.project, vm.site]}
          onClick={() => setStarting(true)}
        >
          Back up now
        </Button>
      }
    >
      <BackupTable list={backups} />
      {starting && <BackupDialog vm={vm} onClose={() => setStarting(false)} />}
    </Section>
  );
}
