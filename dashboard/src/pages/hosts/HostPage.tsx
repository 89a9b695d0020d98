// The page of one host.

import { Navigate, useParams } from "react-router";
import { useApi } from "~/api";
import { plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Button, Loaded, Menu, Notice, Page, Tabs, Time } from "~/ui";
import { HostForecastTab } from "../scheduling/forecast/demand";
import { CloudNotice, CloudSummary } from "./cloud";
import { HostDevices } from "./HostDevices";
import { HostDomains } from "./HostDomains";
import { HostDrives } from "./HostDrives";
import { HostState } from "./HostState";
import { HostUpdates } from "./HostUpdates";
import { HostVms } from "./HostVms";
import { HostNetwork, HostStorage, HostSummary } from "./resources";
import { TaintNotice } from "./taints";
import { useHostActions } from "./useHostActions";

const TABS = [
  { path: undefined, label: "Summary", Content: HostSummary },
  { path: "vms", label: "VMs", Content: HostVms },
  { path: "storage", label: "Storage", Content: HostStorage },
  { path: "drives", label: "Drives", Content: HostDrives },
  { path: "devices", label: "Devices", Content: HostDevices },
  { path: "network", label: "Network", Content: HostNetwork },
  { path: "updates", label: "Updates", Content: HostUpdates },
  { path: "forecast", label: "Forecast", Content: HostForecastTab },
  { path: "domains", label: "Unmanaged domains", Content: HostDomains },
];

const CLOUD_TABS = [
  { path: undefined, label: "Summary", Content: CloudSummary },
  { path: "vms", label: "VMs", Content: HostVms },
];

/** Shows a host's state and actions above the selected tab. */
export default function HostPage() {
  const { host: name = "", tab } = useParams();
  // A host reports its links and USB devices without an event.
  const pollMs = (tab === "network" || tab === "devices") && 3000;
  const query = useApi("/api/v1/hosts/{host}", { path: { host: name } }, { pollMs });
  const { items, dialog } = useHostActions();
  const tabs = query.data?.cloud ? CLOUD_TABS : TABS;
  const Content = tabs.find((it) => it.path === tab)?.Content;
  if (!Content) return <Navigate replace to={paths.host(name)} />;
  const actions = query.data && items(query.data);
  return (
    <Page
      title={query.data?.name ?? name}
      crumbs={[{ label: "Hosts", to: paths.hosts() }]}
      badge={query.data && <HostState host={query.data} />}
      tabs={
        <Tabs
          label="Host"
          tabs={tabs.map(({ label, path }) => ({ label, to: paths.host(name, path) }))}
        />
      }
      actions={
        actions && (
          <>
            {actions.slice(0, 2).map((it) => (
              <Button
                key={it.label}
                needs={it.needs}
                disabledReason={it.disabledReason}
                onClick={it.onSelect}
              >
                {it.label}
              </Button>
            ))}
            <Menu label="More actions" items={actions.slice(2)} />
          </>
        )
      }
    >
      <Loaded query={query}>
        {(host) => (
          <>
            {host.connectivity === "disconnected" && (
              <Notice tone="danger" title="The host is unreachable">
                It disconnected <Time at={host.connectivity_since} />. Its VMs may still be running.
              </Notice>
            )}
            {host.spec.cordon != null && (
              <Notice
                tone={host.drain ? "info" : "warn"}
                title={
                  host.drain
                    ? `Draining: ${plural(host.vms, "VM")} left`
                    : "This host gets no new VMs"
                }
              >
                {host.spec.cordon}
              </Notice>
            )}
            <CloudNotice host={host} />
            <TaintNotice host={host} />
            <Content host={host} />
          </>
        )}
      </Loaded>
      {dialog}
    </Page>
  );
}
