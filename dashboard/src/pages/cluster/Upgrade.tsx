// The progress of the current or latest upgrade.

import { useState } from "react";
import { api, IDLE_POLL_MS, type Schema, unwrap, useAction, useApi } from "~/api";
import { MISSING } from "~/lib/format";
import { Badge, Button, ConfirmDialog, Loaded, Properties, Section, Table, Time } from "~/ui";

const ENDED: Schema<"UpgradePhase">[] = ["rolled-back", "stopped", "done"];
const NODE_TONES = {
  pending: undefined,
  installing: "info",
  done: "ok",
  skipped: "warn",
  failed: "danger",
  "rolled-back": "warn",
  "rollback-failed": "danger",
} as const;
const NEEDS = ["write", "upgrades"] as const;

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
              : "No further wave starts, and upgraded nodes return to their previous version."}
          </p>
        </ConfirmDialog>
      )}
    </>
  );
}

function UpgradeProgress({ upgrade }: { upgrade: Schema<"Upgrade"> }) {
  return (
    <>
      <Properties
        items={[
          ["Goal", upgrade.version ? `Version ${upgrade.version}` : "Reboot the hosts"],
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

/** Shows and controls an upgrade, which only the CLI starts. */
export function Upgrade() {
  // Not every change of a node's state has an event.
  const query = useApi("/api/v1/upgrade", undefined, { pollMs: IDLE_POLL_MS, live: ["upgrade"] });
  const upgrade = query.data?.upgrade;
  return (
    <Section
      title="Upgrade"
      description="Start with “novacron upgrade start” or “novacron upgrade reboot”."
      actions={upgrade && !ENDED.includes(upgrade.phase) && <UpgradeActions upgrade={upgrade} />}
    >
      <Loaded query={query}>
        {() =>
          upgrade ? <UpgradeProgress upgrade={upgrade} /> : <p>There has been no upgrade.</p>
        }
      </Loaded>
    </Section>
  );
}
