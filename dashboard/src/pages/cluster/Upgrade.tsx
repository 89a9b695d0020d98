// The progress of the current or latest upgrade.

import { useState } from "react";
import { api, IDLE_POLL_MS, type Schema, unwrap, useAction, useApi } from "~/api";
import { MISSING } from "~/lib/format";
import {
  Badge,
  Button,
  CheckboxField,
  ConfirmDialog,
  FormDialog,
  LabelsField,
  Loaded,
  NumberField,
  Properties,
  Section,
  Table,
  Time,
} from "~/ui";

const ENDED: Schema<"UpgradePhase">[] = ["rolled-back", "stopped", "done"];
const NODE_TONES = {
  pending: undefined,
  installing: "info",
  draining: "info",
  "up-to-date": "ok",
  done: "ok",
  skipped: "warn",
  failed: "danger",
  "rolled-back": "warn",
  "rollback-failed": "danger",
} as const;
const NEEDS = ["write", "upgrades"] as const;
const REBOOT_TIMEOUT_S = 900;

function UpgradeActions({ upgrade }: { upgrade: Schema<"Upgrade"> }) {
  const [confirming, setConfirming] = useState<"rollback" | "finalize">();
  const toggle = useAction(() =>
    unwrap(api.POST(upgrade.paused ? "/api/v1/upgrade/resume" : "/api/v1/upgrade/pause")),
  );
  const undo = upgrade.version ? "Roll back" : "Stop";
  return (
    <>
      {upgrade.phase === "awaiting-finalize" ? (
        <Button needs={NEEDS} onClick={() => setConfirming("finalize")}>
          Finalize
        </Button>
      ) : (
        <Button needs={NEEDS} busy={toggle.isPending} onClick={() => toggle.mutate()}>
          {upgrade.paused ? "Resume" : "Pause"}
        </Button>
      )}
      <Button needs={NEEDS} onClick={() => setConfirming("rollback")}>
        {undo}
      </Button>
      {confirming && (
        <ConfirmDialog
          title={confirming === "finalize" ? "Finalize the upgrade" : `${undo} the upgrade`}
          confirmLabel={confirming === "finalize" ? "Finalize" : undo}
          onConfirm={() => unwrap(api.POST(`/api/v1/upgrade/${confirming}`))}
          onClose={() => setConfirming(undefined)}
        >
          <p>
            {confirming === "finalize"
              ? "The cluster switches to the new formats. You cannot roll back afterwards."
              : upgrade.request.system
                ? "No further hosts update. Those that are updating return to their previous system, if they can."
                : "No further wave starts, and upgraded nodes return to their previous version."}
          </p>
        </ConfirmDialog>
      )}
    </>
  );
}

function SystemUpdateDialog({ onClose }: { onClose: () => void }) {
  const [selector, setSelector] = useState<Record<string, string>>({});
  const [failures, setFailures] = useState(0);
  const [stopVms, setStopVms] = useState(false);
  const start = () =>
    unwrap(
      api.POST("/api/v1/upgrade/start", {
        body: {
          system: true,
          selector,
          stop_vms: stopVms,
          failures_max: failures,
          timeout_s: REBOOT_TIMEOUT_S,
        },
      }),
    );
  return (
    <FormDialog
      title="Update the hosts' systems"
      submitLabel="Start"
      onSubmit={start}
      onClose={onClose}
    >
      <p>
        One host of each site at a time is drained, updated and rebooted, inside the site's
        maintenance windows.
      </p>
      <LabelsField
        label="Only hosts with these labels"
        name="/selector"
        value={selector}
        onChange={setSelector}
      />
      <NumberField
        label="Hosts that may fail"
        name="/failures_max"
        required
        min={0}
        value={failures}
        onChange={setFailures}
      />
      <CheckboxField
        label="Shut down VMs that cannot migrate"
        hint="They start again after the reboot. Otherwise their hosts are skipped."
        value={stopVms}
        onChange={setStopVms}
      />
    </FormDialog>
  );
}

function UpgradeProgress({ upgrade }: { upgrade: Schema<"Upgrade"> }) {
  const goal = upgrade.request.system ? "Update the hosts' systems" : "Reboot the hosts";
  return (
    <>
      <Properties
        items={[
          ["Goal", upgrade.version ? `Version ${upgrade.version}` : goal],
          ["Started", <Time key="started" at={upgrade.started_at} />],
          ["Phase", upgrade.paused ? `${upgrade.phase}, paused` : upgrade.phase],
          !!upgrade.failure && ["Cause", upgrade.failure],
          !!upgrade.waiting_for && ["Waiting for", upgrade.waiting_for],
        ]}
      />
      <Table
        label="Nodes"
        rows={upgrade.nodes}
        rowKey={(node) => JSON.stringify(node.id)}
        columns={[
          { header: "Wave", width: 80, cell: (node) => node.wave + 1 },
          {
            header: "Node",
            cell: (node) => `${"member" in node.id ? "Member" : "Host"} ${node.name}`,
          },
          { header: "Site", secondary: true, cell: (node) => node.site ?? MISSING },
          { header: "From", secondary: true, cell: (node) => node.from },
          {
            header: "State",
            cell: (node) => <Badge tone={NODE_TONES[node.state]}>{node.state}</Badge>,
          },
          { header: "Reason", secondary: true, cell: (node) => node.reason ?? MISSING },
        ]}
      />
    </>
  );
}

/** Shows and controls an upgrade. Only the CLI can start one with packages. */
export function Upgrade() {
  // Not every change of a node's state has an event.
  const query = useApi("/api/v1/upgrade", undefined, { pollMs: IDLE_POLL_MS, live: ["upgrade"] });
  const upgrade = query.data?.upgrade;
  const [isStarting, setStarting] = useState(false);
  return (
    <Section
      title="Upgrade"
      description="Start with “novacron upgrade start” or “novacron upgrade reboot”."
      actions={
        upgrade && !ENDED.includes(upgrade.phase) ? (
          <UpgradeActions upgrade={upgrade} />
        ) : (
          <Button needs={NEEDS} onClick={() => setStarting(true)}>
            Update systems
          </Button>
        )
      }
    >
      {isStarting && <SystemUpdateDialog onClose={() => setStarting(false)} />}
      <Loaded query={query}>
        {() =>
          upgrade ? <UpgradeProgress upgrade={upgrade} /> : <p>There has been no upgrade.</p>
        }
      </Loaded>
    </Section>
  );
}
