// Recovery plans: their replicas, test failover, failover and failback.

import { Plus } from "lucide-react";
import { useState } from "react";
import { Link } from "react-router";
import { api, type Schema, unwrap, useAction, useList, useProject } from "~/api";
import * as bounds from "~/api/bounds";
import { sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { ifUnchanged, useDialog } from "~/pages/access/shared";
import {
  Button,
  Card,
  CheckboxField,
  ConfirmDialog,
  EmptyState,
  ErrorNotice,
  FormDialog,
  ListField,
  Menu,
  Notice,
  NumberField,
  ProjectField,
  StateBadge,
  Table,
  TextField,
  Time,
} from "~/ui";
import { MappingFields, PeerField, POLL } from "./shared";

type Plan = Schema<"RecoveryPlanView">;
type PlanProps = { plan: Plan; onClose: () => void };

const PATH = "/api/v1/recovery-plans/{recovery-plan}";
const target = ({ id, project }: Plan) => ({ path: { "recovery-plan": id }, query: { project } });
const switchLabel = (plan: Plan) => (plan.failed_over ? "Fail back" : "Fail over");

function PlanDialog({ plan, onClose }: { plan?: Plan; onClose: () => void }) {
  const { current } = useProject();
  const [project, setProject] = useState(plan?.project ?? current);
  const [name, setName] = useState(plan?.name ?? "");
  const [spec, setSpec] = useState<Plan["spec"]>(plan?.spec ?? { peer: "", vms: [] });
  const steps = spec.vms ?? [];
  const setVms = (vms: typeof steps) => setSpec({ ...spec, vms });
  const body = { name, labels: plan?.labels, spec };
  const save = () =>
    plan
      ? unwrap(api.PUT(PATH, { params: { ...target(plan), header: ifUnchanged(plan) }, body }))
      : unwrap(api.POST("/api/v1/recovery-plans", { params: { query: { project } }, body }));
  return (
    <FormDialog
      title={plan ? `Edit ${plan.name}` : "Create recovery plan"}
      submitLabel={plan ? "Save" : "Create"}
      onSubmit={save}
      onClose={onClose}
    >
      {!plan && <TextField label="Name" name="/name" required value={name} onChange={setName} />}
      {!plan && <ProjectField value={project} onChange={setProject} />}
      <PeerField
        name="/spec/peer"
        project={project}
        disabled={Boolean(plan)}
        value={spec.peer}
        onChange={(peer) => setSpec({ ...spec, peer })}
      />
      <ListField
        label="VMs"
        name="/spec/vms"
        hint="In start order. Each VM needs a replication interval."
        value={steps.map((it) => it.name)}
        onChange={(names) =>
          setVms(names.map((name) => steps.find((it) => it.name === name) ?? { name }))
        }
      />
      {[...new Map(steps.map((it) => [it.name, it])).values()].map((vm) => (
        <NumberField
          key={vm.name}
          label={`Seconds to wait after starting ${vm.name}`}
          {...bounds.RecoveryStep.delay_s}
          value={vm.delay_s}
          onChange={(delay) =>
            setVms(steps.map((it) => (it === vm ? { ...it, delay_s: delay || undefined } : it)))
          }
        />
      ))}
      <MappingFields
        at="/spec/mappings"
        value={spec.mappings ?? {}}
        onChange={(mappings) => setSpec({ ...spec, mappings })}
      />
    </FormDialog>
  );
}

function SwitchDialog({ plan, onClose }: PlanProps) {
  const [force, setForce] = useState(false);
  const path = `${PATH}/${plan.failed_over ? "failback" : "failover"}` as const;
  return (
    <ConfirmDialog
      title={`${switchLabel(plan)} ${plan.name}`}
      confirmLabel={switchLabel(plan)}
      typed={force ? plan.name : undefined}
      onConfirm={() => unwrap(api.POST(path, { params: target(plan), body: { force } }))}
      onClose={onClose}
    >
      <p>
        {force
          ? "The VMs start from their last replicas in "
          : "The VMs shut down, their last changes are replicated, and they start in "}
        {plan.role === "owner" ? `cluster ${plan.spec.peer}` : "this cluster"}.
      </p>
      {plan.role === "standby" && (
        <CheckboxField
          label={`Do not wait for cluster ${plan.spec.peer}`}
          hint="Writes since each VM's last replica are lost. The VMs may run in both clusters until the other one is reachable or switched off."
          value={force}
          onChange={setForce}
        />
      )}
    </ConfirmDialog>
  );
}

function TestDialog({ plan, onClose }: PlanProps) {
  const [network, setNetwork] = useState("");
  const request = { params: target(plan), body: { network: network || undefined } };
  return (
    <FormDialog
      title={`Test ${plan.name}`}
      submitLabel="Start test"
      onSubmit={() => unwrap(api.POST(`${PATH}/test`, request))}
      onClose={onClose}
    >
      <p>Copies of the replicas start in this cluster. The VMs and replication carry on.</p>
      <TextField
        label="Test network"
        name="/network"
        hint="Without one, the copies have no NICs."
        value={network}
        onChange={setNetwork}
      />
    </FormDialog>
  );
}

function DeleteDialog({ plan, onClose }: PlanProps) {
  const [force, setForce] = useState(false);
  const params = { ...target(plan), query: { project: plan.project, force } };
  return (
    <ConfirmDialog
      title={`Delete recovery plan ${plan.name}`}
      confirmLabel="Delete"
      typed={plan.name}
      onConfirm={() => unwrap(api.DELETE(PATH, { params }))}
      onClose={onClose}
    >
      <p>The VMs stay with their owner, and are no longer replicated to the other cluster.</p>
      <CheckboxField
        label={`Do not wait for cluster ${plan.spec.peer}`}
        value={force}
        onChange={setForce}
      />
    </ConfirmDialog>
  );
}

function PlanCard({ plan }: { plan: Plan }) {
  const { dialog, open, close } = useDialog();
  const send = useAction((verb: "sync" | "cancel" | "end-test") =>
    unwrap(api.POST(`${PATH}/${verb}`, { params: target(plan) })),
  );
  const ask = (Dialog: typeof TestDialog) => () => open(<Dialog plan={plan} onClose={close} />);
  const isOwner = plan.role === "owner";
  const isTesting = plan.vms.some((it) => it.test_vm);
  const isSwitching = plan.state === "stopping" || plan.state === "final-sync";
  const changes = [
    { label: switchLabel(plan), onSelect: ask(SwitchDialog) },
    isOwner && isSwitching && { label: "Cancel failover", onSelect: () => send.mutate("cancel") },
    isOwner && { label: "Replicate now", onSelect: () => send.mutate("sync") },
    !isOwner && !isTesting && { label: "Test", onSelect: ask(TestDialog) },
    isTesting && { label: "End test", onSelect: () => send.mutate("end-test") },
    isOwner && { label: "Edit", onSelect: ask(PlanDialog) },
  ].map((it) => it && { ...it, needs: ["write", "vms", plan.project] as const });
  const needs = ["delete", "vms", plan.project] as const;
  return (
    <Card
      title={plan.name}
      description={`Project ${plan.project}. ${
        isOwner ? "This cluster replicates to" : "This cluster is the standby of"
      } ${plan.spec.peer}.`}
      actions={
        <>
          <StateBadge state={plan.state} tone={plan.state === "ready" ? "ok" : "info"} />
          <Menu
            label={`Actions for ${plan.name}`}
            items={[
              ...changes,
              { label: "Delete", danger: true, needs, onSelect: ask(DeleteDialog) },
            ]}
          />
        </>
      }
    >
      {plan.problem && <Notice tone="warn" title={sentenceCase(plan.problem)} />}
      <Table
        label={`VMs of ${plan.name}`}
        rows={plan.vms}
        rowKey={(it) => it.id}
        columns={[
          { header: "VM", cell: (it) => it.name },
          { header: "Last replica", cell: (it) => <Time at={it.replica_at} /> },
          isTesting && {
            header: "Test VM",
            cell: ({ test_vm: name }) =>
              name && <Link to={paths.vm({ project: plan.project, name })}>{name}</Link>,
          },
          {
            header: isTesting && !isOwner ? "State of test VM" : "State here",
            cell: (it) => it.state && <StateBadge state={it.state} />,
          },
        ]}
      />
      {dialog}
    </Card>
  );
}

/** Shows a card for each plan of which this cluster is the owner or the standby. */
export function RecoveryTab() {
  const plans = useList("/api/v1/recovery-plans", useProject().scope, { all: true, ...POLL });
  const { dialog, open, close } = useDialog();
  return (
    <>
      <div className="toolbar">
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "vms"]}
          onClick={() => open(<PlanDialog onClose={close} />)}
        >
          Create plan
        </Button>
      </div>
      <ErrorNotice error={plans.error} />
      {plans.total === 0 && (
        <EmptyState title="No recovery plans">
          A plan replicates VMs to a peer, and starts them there in order.
        </EmptyState>
      )}
      {plans.items.map((plan) => (
        <PlanCard key={plan.id} plan={plan} />
      ))}
      {dialog}
    </>
  );
}
