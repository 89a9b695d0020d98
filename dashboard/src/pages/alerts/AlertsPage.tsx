// Firing alerts, with tabs for their rules, silences and receivers.

import { Bell } from "lucide-react";
import { useState } from "react";
import { useParams } from "react-router";
import { IDLE_POLL_MS, type Schema, useApi, usePermissions } from "~/api";
import { paths } from "~/lib/paths";
import { EmptyState, Labels, Loaded, Page, StateBadge, Table, Tabs, Time } from "~/ui";
import { ReceiversTab } from "./ReceiversTab";
import { RulesTab } from "./RulesTab";
import { SilenceDialog, SilencesTab } from "./SilencesTab";

function FiringTab() {
  const alerts = useApi("/api/v1/alerts", {}, { pollMs: IDLE_POLL_MS });
  const [silencing, setSilencing] = useState<Schema<"AlertView">>();
  return (
    <>
      <Loaded query={alerts}>
        {({ items }) => (
          <Table
            fill
            wrapOnPhone
            label="Firing alerts"
            rows={items}
            rowKey={(it) => it.rule + JSON.stringify(it.labels)}
            rowLabel={(it) => it.rule}
            columns={[
              {
                header: "Severity",
                width: 110,
                cell: (it) => (
                  <StateBadge state={it.silenced ? "silenced" : it.severity} title={it.severity} />
                ),
              },
              { header: "Summary", cell: (it) => <span title={it.summary}>{it.summary}</span> },
              {
                header: "Subject",
                cell: ({ labels: { vm_id: _, ...labels } }) => <Labels labels={labels} />,
              },
              { header: "Rule", width: 180, secondary: true, cell: (it) => it.rule },
              {
                header: "Started",
                width: 110,
                secondary: true,
                cell: (it) => <Time at={it.started_at} />,
              },
            ]}
            actions={(alert) => {
              const { vm, project, host } = alert.labels;
              return [
                {
                  label: "Silence",
                  needs: ["write", "alerts"],
                  onSelect: () => setSilencing(alert),
                },
                !!vm && !!project && { label: "Show VM", to: paths.vm({ project, name: vm }) },
                !!host && { label: "Show host", needs: ["read", "hosts"], to: paths.host(host) },
              ];
            }}
            empty={
              <EmptyState icon={Bell} title="No alerts are firing">
                An alert appears here when a rule detects a problem.
              </EmptyState>
            }
          />
        )}
      </Loaded>
      {silencing && <SilenceDialog alert={silencing} onClose={() => setSilencing(undefined)} />}
    </>
  );
}

const TABS = [
  { id: "rules", label: "Rules", reads: "alerts", View: RulesTab },
  { id: "silences", label: "Silences", reads: "alerts", View: SilencesTab },
  { id: "receivers", label: "Receivers", reads: "receivers", View: ReceiversTab },
] as const;

/** Every user sees the alerts of their own VMs. The other tabs need permissions. */
export default function AlertsPage() {
  const { tab } = useParams();
  const { can } = usePermissions();
  const View = TABS.find((it) => it.id === tab)?.View ?? FiringTab;
  const tabs = TABS.filter((it) => can("read", it.reads)).map(({ id, label }) => ({
    label,
    to: paths.alerts(id),
  }));
  return (
    <Page
      title="Alerts"
      tabs={
        <Tabs label="Alert sections" tabs={[{ label: "Firing", to: paths.alerts() }, ...tabs]} />
      }
    >
      <View />
    </Page>
  );
}
