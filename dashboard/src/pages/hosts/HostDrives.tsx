// A host's drives, RAID arrays and thin pools.

import { type Schema, useApi } from "~/api";
import { formatBytes, MISSING } from "~/lib/format";
import { useDialog } from "~/pages/access/shared";
import {
  Button,
  EmptyState,
  Loaded,
  Meter,
  Notice,
  Section,
  StateBadge,
  Table,
  type Tone,
} from "~/ui";
import { FormatDialog } from "./FormatDialog";

type State = Schema<"DriveHealth"> | Schema<"ArrayState"> | Schema<"ThinPoolState">;

const TONES: Record<State, Tone> = {
  good: "ok",
  healthy: "ok",
  standby: "neutral",
  unknown: "neutral",
  warning: "warn",
  filling: "warn",
  rebuilding: "warn",
  failing: "danger",
  degraded: "danger",
  full: "danger",
  failed: "danger",
};

const badge = (state: State) => <StateBadge state={state} tone={TONES[state]} />;

function content({ used_by, signatures }: Schema<"Drive">) {
  if (used_by.length > 0) return `In use: ${used_by.join(", ")}`;
  return signatures ? signatures.join(", ") || "Empty" : "Unreadable";
}

function DriveTable({ drives }: { drives: Schema<"Drive">[] }) {
  return (
    <Table
      label="Drives"
      rows={drives}
      rowKey={(it) => it.name}
      empty={<EmptyState title="No drives" />}
      columns={[
        { header: "Name", cell: (it) => it.name },
        {
          header: "Health",
          cell: ({ smart }) => (
            <>
              {badge(smart.health)} {smart.detail}
            </>
          ),
        },
        { header: "Size", align: "end", cell: (it) => formatBytes(it.size) },
        { header: "Content", secondary: true, cell: content },
        { header: "Model", secondary: true, cell: (it) => it.model ?? MISSING },
        { header: "Serial", secondary: true, cell: (it) => it.serial ?? MISSING },
        {
          header: "Wear",
          align: "end",
          secondary: true,
          cell: ({ smart }) => (smart.wear_percent == null ? MISSING : `${smart.wear_percent} %`),
        },
      ]}
    />
  );
}

function ThinPoolTable({ pools }: { pools: Schema<"ThinPool">[] }) {
  return (
    <Table
      label="Thin pools"
      rows={pools}
      rowKey={(it) => it.name}
      empty={<EmptyState title="No LVM thin pools or ZFS pools" />}
      columns={[
        { header: "Name", cell: (it) => it.name },
        { header: "State", cell: (it) => badge(it.state) },
        {
          header: "Data",
          cell: (it) => <Meter label={`Data of ${it.name}`} value={it.data_percent} max={100} />,
        },
        {
          header: "Metadata",
          cell: (it) => (
            <Meter label={`Metadata of ${it.name}`} value={it.metadata_percent} max={100} />
          ),
        },
      ]}
    />
  );
}

/** Has the host check its drives, and shows the result. */
export function HostDrives({ host }: { host: Schema<"HostView"> }) {
  const enabled = host.connectivity === "connected";
  // A check reads every drive, so events do not repeat it.
  const options = { enabled, live: [] };
  const query = useApi("/api/v1/hosts/{host}/disks", { path: { host: host.id } }, options);
  const { dialog, open, close } = useDialog();
  if (!enabled) return <EmptyState title="Only a connected host can list its drives" />;
  return (
    <Loaded query={query}>
      {({ drives, arrays, thin_pools, errors }) => (
        <>
          {errors.length > 0 && (
            <Notice tone="warn" title="The check is incomplete">
              {errors.join("; ")}
            </Notice>
          )}
          <Section
            title="Drives"
            actions={
              <Button
                needs={["write", "pools"]}
                onClick={() =>
                  open(
                    <FormatDialog
                      {...{ host, drives }}
                      onDone={() => query.refetch()}
                      onClose={close}
                    />,
                  )
                }
              >
                Format for a pool
              </Button>
            }
          >
            <DriveTable drives={drives} />
            {dialog}
          </Section>
          <Section title="RAID arrays">
            <Table
              label="RAID arrays"
              rows={arrays}
              rowKey={(it) => it.name}
              empty={<EmptyState title="No software RAID arrays" />}
              columns={[
                { header: "Name", cell: (it) => it.name },
                { header: "State", cell: (it) => badge(it.state) },
                { header: "Level", cell: (it) => it.level ?? MISSING },
              ]}
            />
          </Section>
          <Section title="Thin pools">
            <ThinPoolTable pools={thin_pools} />
          </Section>
        </>
      )}
    </Loaded>
  );
}
