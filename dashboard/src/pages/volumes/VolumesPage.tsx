// The list of detached volumes.

import { HardDrive, Plus } from "lucide-react";
import { useState } from "react";
import { type Schema, useList, useProject } from "~/api";
import { formatBytes, MISSING } from "~/lib/format";
import { useUrlState } from "~/lib/url-state";
import { BackupDialog } from "~/pages/backups/BackupDialog";
import { Button, CopyButton, EmptyState, Page, SearchInput, Table } from "~/ui";
import {
  CreateVolumeDialog,
  DeleteVolumeDialog,
  GrowVolumeDialog,
  MoveVolumeDialog,
} from "./dialogs";

/** Lists the disks that no VM uses. */
export default function VolumesPage() {
  const { scope, selected } = useProject();
  const [search, setSearch] = useUrlState("q");
  const [creating, setCreating] = useState(false);
  const [open, setOpen] = useState<{
    View: typeof GrowVolumeDialog;
    volume: Schema<"VolumeView">;
  }>();
  const list = useList("/api/v1/volumes", scope, { all: true });
  const rows = list.items.filter((it) =>
    [it.name, it.host?.name, it.spec.pool, it.vm?.name].join(" ").includes(search.toLowerCase()),
  );
  return (
    <Page
      title="Volumes"
      description="Disks that are not attached to a VM. To attach one, edit a VM and enter the volume ID for a disk."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "volumes"]}
          onClick={() => setCreating(true)}
        >
          Create volume
        </Button>
      }
    >
      <div className="toolbar">
        <SearchInput label="Search volumes" value={search} onChange={setSearch} />
      </div>
      <Table
        fill
        label="Volumes"
        list={list}
        rows={rows}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => it.name, sortBy: (it) => it.name },
          !selected && { header: "Project", secondary: true, cell: (it) => it.project },
          {
            header: "Size",
            width: 100,
            align: "end",
            cell: (it) => formatBytes(it.spec.size),
            sortBy: (it) => it.spec.size,
          },
          {
            header: "Host",
            secondary: true,
            cell: (it) => it.host?.name ?? "any",
            sortBy: (it) => it.host?.name ?? "",
          },
          { header: "Pool", secondary: true, cell: (it) => it.spec.pool ?? "default" },
          { header: "Last VM", secondary: true, cell: (it) => it.vm?.name ?? MISSING },
          {
            header: "ID",
            width: 150,
            cell: (it) => (
              <>
                <code title={it.id}>…{it.id.slice(-8)}</code> <CopyButton text={it.id} />
              </>
            ),
          },
        ]}
        actions={(volume) => [
          {
            label: "Grow",
            needs: ["write", "volumes", volume.project],
            onSelect: () => setOpen({ View: GrowVolumeDialog, volume }),
          },
          {
            label: "Move",
            needs: ["write", "volumes", volume.project],
            onSelect: () => setOpen({ View: MoveVolumeDialog, volume }),
          },
          {
            label: "Back up",
            needs: ["write", "backups", volume.project],
            onSelect: () => setOpen({ View: BackupDialog, volume }),
          },
          {
            label: "Delete",
            danger: true,
            needs: ["delete", "volumes", volume.project],
            onSelect: () => setOpen({ View: DeleteVolumeDialog, volume }),
          },
        ]}
        empty={
          <EmptyState
            icon={HardDrive}
            title={search ? "No matching volumes" : "No detached volumes"}
          >
            A disk appears here when you detach it from a VM. You can also create an empty one.
          </EmptyState>
        }
      />
      {creating && <CreateVolumeDialog onClose={() => setCreating(false)} />}
      {open && <open.View volume={open.volume} onClose={() => setOpen(undefined)} />}
    </Page>
  );
}
