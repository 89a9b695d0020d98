// The scheduling section, with one tab for each subject.

import type { ComponentType } from "react";
import { Navigate, useParams } from "react-router";
import { type Schema, usePermissions } from "~/api";
import { paths } from "~/lib/paths";
import { Page, Tabs } from "~/ui";
import { CapacityTab } from "./capacity/CapacityTab";
import { UsageTab } from "./capacity/UsageTab";
import { ForecastTab } from "./forecast/ForecastTab";
import { HostGroupsTab } from "./policy/HostGroupsTab";
import { PoliciesTab } from "./policy/PoliciesTab";
import { RebalancerTab } from "./rebalancer/RebalancerTab";

const TABS: { id: string; label: string; reads: Schema<"AccessKind">; View: ComponentType }[] = [
  { id: "capacity", label: "Capacity", reads: "hosts", View: CapacityTab },
  { id: "forecast", label: "Forecast", reads: "vms", View: ForecastTab },
  { id: "rebalancer", label: "Rebalancer", reads: "scheduling", View: RebalancerTab },
  { id: "usage", label: "Usage and cost", reads: "vms", View: UsageTab },
  { id: "host-groups", label: "Host groups", reads: "scheduling", View: HostGroupsTab },
  { id: "policies", label: "Policies", reads: "scheduling", View: PoliciesTab },
];

/** Without a tab in the URL, opens the first one that the user may read. */
export default function SchedulingPage() {
  const { tab } = useParams();
  const { can } = usePermissions();
  const View = TABS.find((it) => it.id === tab)?.View;
  const tabs = TABS.filter((it) => can("read", it.reads)).map(({ id, label }) => ({
    label,
    to: paths.scheduling(id),
  }));
  return (
    <Page title="Scheduling" tabs={<Tabs label="Scheduling sections" tabs={tabs} />}>
      {View ? <View /> : tabs[0] && <Navigate replace to={tabs[0].to} />}
    </Page>
  );
}
