// The page of one VM: its state, actions and tabs.

import { lazy, Suspense } from "react";
import { Navigate, useParams } from "react-router";
import { ApiError, isTransient, useApi } from "~/api";
import { sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import {
  Button,
  EmptyState,
  ErrorNotice,
  Menu,
  Notice,
  Page,
  Spinner,
  StateBadge,
  Tabs,
  Time,
} from "~/ui";
import { VmBackupsTab } from "../backups/VmBackupsTab";
import { PeerMigrationNotice } from "../federation/transfers";
import { VmForecastTab } from "../scheduling/forecast/demand";
import { useVmActions } from "./actions/useVmActions";
import { DevicesTab } from "./DevicesTab";
import { EventsTab } from "./EventsTab";
import { GuestTab } from "./guest/GuestTab";
import { MissingDisksNotice } from "./MissingDisksNotice";
import { MigrationCard } from "./migration/MigrationCard";
import { PlacementTab } from "./PlacementTab";
import { SnapshotsTab } from "./SnapshotsTab";
import { SummaryTab } from "./SummaryTab";
import type { Vm } from "./vm";
import "./vm.css";

const CRUMBS = [{ label: "VMs", to: paths.vms() }];
const TABS = [
  { path: undefined, label: "Summary", View: SummaryTab },
  { path: "console", label: "Console", View: lazy(() => import("~/console/ConsolePanel")) },
  { path: "devices", label: "Devices", View: DevicesTab },
  { path: "snapshots", label: "Snapshots", View: SnapshotsTab },
  { path: "backups", label: "Backups", View: VmBackupsTab },
  { path: "guest", label: "Guest", View: GuestTab },
  { path: "placement", label: "Placement", View: PlacementTab },
  { path: "forecast", label: "Forecast", View: VmForecastTab },
  { path: "events", label: "Events", View: EventsTab },
];

function Notices({ vm }: { vm: Vm }) {
  const { observed } = vm;
  return (
    <>
      {vm.state === "pending" && (
        <Notice
          title="The VM is waiting for a host"
          action={
            <Button small to={paths.vm(vm, "placement")}>
              Show why
            </Button>
          }
        />
      )}
      {observed.kind === "known" && observed.reason && (
        <Notice
          tone={vm.state === "failed" ? "danger" : "info"}
          title={sentenceCase(observed.reason)}
        />
      )}
      {vm.missing_disks && <MissingDisksNotice vm={vm} missing={vm.missing_disks} />}
      {observed.kind === "unknown" && (
        <Notice tone="warn" title="The VM's state is unknown">
          Its host stopped reporting <Time at={observed.since} />.
          {observed.last && ` The VM was ${observed.last} then.`}
        </Notice>
      )}
      {vm.restore && (
        <Notice tone="warn" title={`Restoring ${vm.restore.backup ?? "a backup"}`}>
          {vm.restore.percent}% of the data has arrived.
          {vm.restore.error && ` The host is retrying: ${vm.restore.error}`}
        </Notice>
      )}
      {vm.preempted && (
        <Notice tone="warn" title="Preempted by a VM of higher priority">
          Its disks are kept. Unless you stopped it, it starts again when its host has room.
        </Notice>
      )}
      {vm.needs_restart && (
        <Notice tone="warn" title="Needs restart">
          {sentenceCase(vm.restart_reason ?? "some changes take effect at the next start.")}
        </Notice>
      )}
      {vm.replica?.reason && (
        <Notice tone="warn" title="The replica is missing or out of date">
          {sentenceCase(vm.replica.reason)}
        </Notice>
      )}
    </>
  );
}

function VmDetails({ vm, tab }: { vm: Vm; tab?: string }) {
  const { items, dialog } = useVmActions();
  const actions = items(vm);
  const View = TABS.find((it) => it.path === tab)?.View;
  if (!View) return <Navigate to={paths.vm(vm)} replace />;
  return (
    <Page
      title={vm.name}
      crumbs={CRUMBS}
      badge={<StateBadge state={vm.state} />}
      description={vm.spec.description}
      tabs={
        <Tabs
          label="VM views"
          tabs={TABS.map(({ label, path }) => ({ label, to: paths.vm(vm, path) }))}
        />
      }
      actions={
        <>
          {actions.map(
            ({ prominent, label, onSelect, ...button }) =>
              prominent && (
                <Button key={label} onClick={onSelect} {...button}>
                  {label}
                </Button>
              ),
          )}
          <Menu label="More actions" items={actions.filter((it) => !it.prominent)} />
        </>
      }
    >
      <Notices vm={vm} />
      <PeerMigrationNotice vm={vm} />
      {vm.migration && <MigrationCard vm={vm} migration={vm.migration} />}
      <Suspense fallback={<Spinner />}>
        <View vm={vm} />
      </Suspense>
      {dialog}
    </Page>
  );
}

/** Shows the VM that the URL gives by name or id. */
export default function VmPage() {
  const { project, vm: name = "", tab } = useParams();
  const { data: vm, error } = useApi("/api/v1/vms/{vm}", {
    path: { vm: name },
    query: { project },
  });
  if (vm && (!error || isTransient(error)))
    return vm.name === name ? (
      <VmDetails key={vm.id} vm={vm} tab={tab} />
    ) : (
      <Navigate to={paths.vm(vm, tab) + location.search} replace />
    );
  const isGone = error instanceof ApiError && error.status === 404;
  // The last response is kept, and tells whether the VM was migrating between clusters.
  const peer = vm?.cluster_migration?.cluster;
  return (
    <Page title={name} crumbs={CRUMBS}>
      {isGone && peer ? (
        <EmptyState
          title="The VM has left this cluster"
          action={<Button to={`${paths.federation("vms")}?name=${name}`}>Find it in {peer}</Button>}
        />
      ) : isGone ? (
        <EmptyState title="VM not found" action={<Button to={paths.vms()}>Show all VMs</Button>}>
          It was deleted, renamed or moved to a peer, or you have no access to project {project}.
        </EmptyState>
      ) : (
        <ErrorNotice error={error} />
      )}
      {!error && <Spinner />}
    </Page>
  );
}
