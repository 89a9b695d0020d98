// One import batch: the state of its VMs, and the requests that steer them.

import { Link, useNavigate, useParams } from "react-router";
import { api, type Schema, unwrap, useAction, useApi, useDenial, withRefreshPaused } from "~/api";
import { formatDuration, MISSING, plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useDialog } from "~/pages/access/shared";
import {
  Button,
  Card,
  ConfirmDialog,
  Loaded,
  type MenuItem,
  Notice,
  Page,
  Progress,
  StateBadge,
  Table,
  type Tone,
} from "~/ui";
import {
  type Batch,
  BatchBadge,
  BatchNotes,
  type BatchVm,
  CRUMBS,
  hasEnded,
  POLLING,
} from "./batch";

const BATCH_PATH = "/api/v1/import-batches/{import-batch}";

const STATE_TONES: Record<Schema<"ImportState">, Tone> = {
  queued: "neutral",
  copying: "info",
  testing: "info",
  ready: "ok",
  "cutting-over": "info",
  failed: "danger",
  cancelling: "info",
  done: "ok",
  cancelled: "neutral",
};

const paramsOf = ({ id, project }: { id: string; project: string }) => ({
  path: { "import-batch": id },
  query: { project },
});

/** Whether a VM accepts a request to copy, test or cut over. */
function acceptsStep(vm: BatchVm): boolean {
  return !hasEnded(vm) && vm.state !== "cutting-over" && vm.state !== "cancelling";
}

function steer(batch: Batch, body: Schema<"SteerImport">) {
  const params = paramsOf(batch);
  return unwrap(api.POST("/api/v1/import-batches/{import-batch}/steer", { params, body }));
}

/** Returns the page's dialog, and the actions for one VM, for all VMs and for the batch itself. */
function useBatchActions() {
  const { dialog, open, close, removal } = useDialog();
  const navigate = useNavigate();
  const denial = useDenial(["write", "imports"]);
  const request = useAction((send: () => Promise<unknown>) => send(), {
    success: "The request was accepted",
  });

  function steering(batch: Batch, vm?: BatchVm): MenuItem[] {
    const unfinished = (vm ? [vm] : batch.vms).filter((it) => !hasEnded(it));
    const subject = vm?.name ?? plural(unfinished.length, "VM");
    const send = (action: Schema<"ImportAction">) => () =>
      steer(batch, { action, vms: vm ? [vm.name] : [] });
    const ended = unfinished.length === 0 && "The import has ended";
    const busy = !unfinished.some(acceptsStep) && "A cutover or cancellation is in progress";
    const needs = ["write", "vms", batch.project] as const;
    const step = { needs, disabledReason: denial || ended || busy };
    const cutover = (
      <ConfirmDialog
        title={`Cut over ${subject}`}
        confirmLabel="Cut over"
        onConfirm={send("cutover")}
        onClose={close}
      >
        <p>
          {vm ? "The VM is" : "One after another, the VMs are"} shut down on the source and started
          here. A VM that is off stays off.
        </p>
        {batch.spec.force_off && <p>A guest that does not shut down in time is powered off.</p>}
      </ConfirmDialog>
    );
    const cancel = (
      <ConfirmDialog
        title={`Cancel the import of ${subject}`}
        confirmLabel="Cancel import"
        typed={(vm ?? batch).name}
        onConfirm={send("cancel")}
        onClose={close}
      >
        The copied data is deleted, and the source is left as it was.
      </ConfirmDialog>
    );
    return [
      { ...step, label: "Copy changes", onSelect: () => request.mutate(send("copy")) },
      { ...step, label: "Test boot", onSelect: () => request.mutate(send("test")) },
      { ...step, label: "Cut over", onSelect: () => open(cutover) },
      {
        label: "Cancel import",
        danger: true,
        needs,
        disabledReason: denial || ended,
        onSelect: () => open(cancel),
      },
    ];
  }

  function deletion(batch: Batch): MenuItem {
    async function remove() {
      await unwrap(api.DELETE(BATCH_PATH, { params: paramsOf(batch) }));
      await navigate(paths.imports(), { replace: true });
    }
    return removal({
      kind: "import batch",
      name: batch.name,
      needs: ["delete", "vms", batch.project],
      consequence: "Its imported VMs stay as they are.",
      run: () => withRefreshPaused(remove),
    });
  }

  const forBatch = (batch: Batch) =>
    batch.vms.every(hasEnded) ? [deletion(batch)] : steering(batch);
  return { dialog, forVm: steering, forBatch };
}

function VmProblems({ vm: { name, error, warning } }: { vm: BatchVm }) {
  return (
    <>
      {error && <Notice tone="danger" title={`${name}: ${error}`} />}
      {warning && <Notice tone="warn" title={`${name}: ${warning}`} />}
    </>
  );
}

function VmTable({ batch, actions }: { batch: Batch; actions: (vm: BatchVm) => MenuItem[] }) {
  const { project, vms } = batch;
  return (
    <Table
      label="VMs"
      rows={vms}
      rowKey={(it) => it.id}
      actions={actions}
      columns={[
        {
          header: "Name",
          cell: ({ id, name, state }) =>
            state === "cancelled" ? name : <Link to={paths.vm({ project, name: id })}>{name}</Link>,
        },
        { header: "On the source", secondary: true, cell: (it) => it.from },
        {
          header: "State",
          width: 140,
          cell: (it) => <StateBadge state={it.state} tone={STATE_TONES[it.state]} />,
        },
        {
          header: "Progress",
          width: 140,
          cell: ({ percent }) =>
            percent == null ? MISSING : <Progress label="Progress" value={percent} max={100} />,
        },
        {
          header: "Tested",
          width: 80,
          secondary: true,
          cell: (it) => (it.is_tested ? "Yes" : "No"),
        },
        {
          header: "Downtime",
          width: 110,
          secondary: true,
          cell: (it) => formatDuration(it.downtime_ms),
        },
        { header: "Detail", secondary: true, cell: (it) => it.detail ?? MISSING },
      ]}
    />
  );
}

/** Shows the VMs of a batch, with the requests that copy, test, cut over or cancel them. */
export default function BatchPage() {
  const { project = "", batch: name = "" } = useParams();
  const query = useApi(BATCH_PATH, paramsOf({ id: name, project }), POLLING);
  const { dialog, forVm, forBatch } = useBatchActions();
  const { data } = query;
  return (
    <Page
      title={data?.name ?? name}
      crumbs={CRUMBS}
      badge={data && <BatchBadge batch={data} />}
      description={data && `${plural(data.vms.length, "VM")} from ${data.spec.source}`}
      actions={
        data &&
        forBatch(data).map(({ label, needs, disabledReason, onSelect }) => (
          <Button key={label} needs={needs} disabledReason={disabledReason} onClick={onSelect}>
            {label}
          </Button>
        ))
      }
    >
      <Loaded query={query}>
        {(batch) => (
          <>
            {batch.vms.map((vm) => (
              <VmProblems key={vm.id} vm={vm} />
            ))}
            <VmTable batch={batch} actions={(vm) => forVm(batch, vm)} />
            <Card title="Notes">
              <BatchNotes vms={batch.vms} />
            </Card>
          </>
        )}
      </Loaded>
      {dialog}
    </Page>
  );
}
