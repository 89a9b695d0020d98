// One site: the failures that it would survive, its settings, hosts and VMs.

import { useParams } from "react-router";
import { useApi, usePermissions } from "~/api";
import { formatDuration } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Badge, Button, Card, Labels, Loaded, Notice, Page, Properties, StateBadge } from "~/ui";
import { SiteCredentials } from "./SiteCredentials";
import { SiteHosts } from "./SiteHosts";
import { SiteUplink } from "./SiteUplink";
import { SiteVms } from "./SiteVms";
import { POLLING, SITE_PATH, type Site } from "./sites";
import { failureOutcomes } from "./survival";
import { useSiteActions } from "./useSiteActions";

function Survival({ status }: Site) {
  const outcomes = failureOutcomes(status);
  return (
    <Card title="Would it survive now?">
      {outcomes.length === 0 && (
        <p className="muted">That is unknown until a host of the site is connected.</p>
      )}
      <Properties
        items={outcomes.map(({ failure, tone, label, text }) => [
          failure,
          <p key={failure}>
            <Badge tone={tone}>{label}</Badge> {text}
          </p>,
        ])}
      />
    </Card>
  );
}

function Settings({ spec, labels }: Site) {
  const { ups } = spec;
  return (
    <Card title="Settings">
      <Properties
        items={[
          ["Time zone", spec.time_zone],
          ["Maintenance windows", spec.maintenance_windows?.join(", ") || "Any time"],
          ["Bandwidth caps", spec.link_caps],
          ["Uplink", spec.metered ? "Metered" : "Not metered"],
          ["Migration network", spec.migration_network],
          ["Replication network", spec.replication_network],
          ["Encryption", spec.encryption ?? "off"],
          ["Lease", formatDuration(spec.failover?.lease_ms)],
          ["Startup grace", formatDuration(spec.failover?.startup_grace_ms)],
          ["UPS", ups && `${ups.name}@${ups.address}`],
          ["Shutdown on battery", ups && `After ${formatDuration(ups.delay_ms)}`],
          ["Labels", <Labels key="labels" labels={labels} />],
        ]}
      />
    </Card>
  );
}

/** Shows the site that the path names. */
export default function SitePage() {
  const { site: name = "" } = useParams();
  const query = useApi(SITE_PATH, { path: { site: name } }, POLLING);
  const { items, dialog } = useSiteActions();
  const { data } = query;
  const { can } = usePermissions();
  return (
    <Page
      title={data?.name ?? name}
      crumbs={[{ label: "Sites", to: paths.sites() }]}
      badge={data && <StateBadge state={data.status.health} />}
      description={data?.spec.description}
      actions={
        data &&
        items(data).map(({ label, needs, disabledReason, onSelect }) => (
          <Button key={label} needs={needs} disabledReason={disabledReason} onClick={onSelect}>
            {label}
          </Button>
        ))
      }
    >
      <Loaded query={query}>
        {(site) => (
          <>
            {site.status.health === "unreachable" && (
              <Notice tone="danger" title="No host of the site reaches the control plane">
                If only the uplink is down, its VMs are still running. This page shows what the
                hosts last reported.
              </Notice>
            )}
            <div className="split">
              <Survival {...site} />
              <Settings {...site} />
            </div>
            <SiteHosts site={site} />
            <SiteVms key={site.id} site={site.name} />
            <SiteUplink site={site.name} />
            {can("read", "join-tokens") && <SiteCredentials site={site.name} />}
          </>
        )}
      </Loaded>
      {dialog}
    </Page>
  );
}
