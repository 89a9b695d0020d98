// The progress of a VM's migration.

import { api, type Schema, unwrap, useAction, useApi } from "~/api";
import { formatBitrate, formatBytes, formatDuration, sentenceCase } from "~/lib/format";
import { Button, Card, Progress, Properties } from "~/ui";
import { type Vm, vmParams } from "../vm";

const POLL_MS = 1000;

function Copied({ label, left, total }: { label: string; left: number; total: number }) {
  const done = Math.max(total - left, 0);
  return (
    <Progress
      label={label}
      value={done}
      max={total}
      detail={`${formatBytes(done)} of ${formatBytes(total)}`}
    />
  );
}

/** Shows a running migration, which the user can cancel until switchover. */
export function MigrationCard({
  vm,
  migration: { from, to, phase },
}: {
  vm: Vm;
  migration: Schema<"MigrationView">;
}) {
  const transferring = phase === "transferring";
  const { data, isFetchedAfterMount } = useApi("/api/v1/vms/{vm}/migration", vmParams(vm), {
    enabled: transferring,
    pollMs: POLL_MS,
    live: [],
  });
  // Cached figures can belong to an earlier migration.
  const { progress, forecast } = (transferring && isFetchedAfterMount && data) || {};
  const cancel = useAction((operation: string) =>
    unwrap(
      api.POST("/api/v1/operations/{operation}/cancel", {
        params: { path: { operation }, query: { project: vm.project } },
      }),
    ),
  );
  const operation = vm.operation?.id;
  return (
    <Card
      title={`Migrating from ${from.name} to ${to.name}`}
      description={sentenceCase(phase)}
      actions={
        transferring &&
        operation && (
          <Button
            needs={["write", "operations", vm.project]}
            busy={cancel.isPending}
            onClick={() => cancel.mutate(operation)}
          >
            Cancel migration
          </Button>
        )
      }
    >
      {progress && (
        <div className="grid-2">
          <div className="stack">
            <Copied label="Disks" left={progress.disk_left} total={progress.disk_total} />
            <Copied label="Memory" left={progress.memory_left} total={progress.memory_total} />
          </div>
          <Properties
            items={[
              ["Time left", formatDuration(forecast?.left)],
              ["Estimated downtime", formatDuration(forecast?.downtime)],
              ["Bandwidth", formatBitrate(progress.bandwidth)],
              ["Dirty rate", formatBitrate(progress.dirty_rate)],
            ]}
          />
        </div>
      )}
    </Card>
  );
}
