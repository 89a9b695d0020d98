// The combined view of this cluster and its peers, with tabs for peering and recovery.

import { useParams } from "react-router";
import { useApi, usePermissions, useProject } from "~/api";
import { paths } from "~/lib/paths";
import { Notice, Page, Tabs } from "~/ui";
import { ClustersTab } from "./ClustersTab";
import { gapOf } from "./freshness";
import { AlertsTab, HostsTab, VmsTab } from "./lists";
import { PeersTab } from "./PeersTab";
import { RecoveryTab } from "./RecoveryTab";
import { POLL } from "./shared";

const TABS = [
  { id: undefined, label: "Clusters", reads: undefined, View: ClustersTab },
  { id: "vms", label: "VMs", reads: "vms", View: VmsTab },
  { id: "hosts", label: "Hosts", reads: "hosts", View: HostsTab },
  { id: "alerts", label: "Alerts", reads: undefined, View: AlertsTab },
  { id: "recovery", label: "Recovery plans", reads: "vms", View: RecoveryTab },
  { id: "peers", label: "Peers", reads: "peers", View: PeersTab },
] as const;

/** Warns on every tab about the peers whose entries are missing or out of date. */
export default function FederationPage() {
  const { tab } = useParams();
  const { can } = usePermissions();
  const { data } = useApi("/api/v1/federation/clusters", { query: useProject().scope }, POLL);
  const View = TABS.find((it) => it.id === tab)?.View ?? ClustersTab;
  const tabs = TABS.filter((it) => !it.reads || can("read", it.reads)).map(({ id, label }) => ({
    label,
    to: paths.federation(id),
  }));
  return (
    <Page title="Federation" tabs={<Tabs label="Federation sections" tabs={tabs} />}>
      {data?.items.map((it) => {
        const gap = gapOf(it);
        return gap && <Notice key={it.cluster} tone="warn" title={gap} />;
      })}
      <View />
    </Page>
  );
}
