// A map of the sites around the control plane.

import { Network, Server } from "lucide-react";
import { Link } from "react-router";
import type { Schema } from "~/api";
import { plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { Button, Card, EmptyState, Section, stateTone } from "~/ui";
import { MapLines } from "./MapLines";
import { SiteCard } from "./SiteCard";
import { chooseSites, groupSites } from "./sites";
import "./map.css";

const COLLAPSED_SITES = 6;
const NAMED_HOSTS_PER_SITE_MAX = 9;

/** Shows sites, hosts, link quality and running migrations. */
export function FleetMap({
  overview: { cluster, hosts, migrations },
}: {
  overview: Schema<"Overview">;
}) {
  const [expanded, setExpanded] = useUrlState("sites");
  if (hosts.length === 0) {
    return (
      <Card>
        <EmptyState
          icon={Server}
          title="No hosts yet"
          action={<Button to={paths.hosts()}>Go to hosts</Button>}
        >
          Add a host to run VMs.
        </EmptyState>
      </Card>
    );
  }
  const all = groupSites(hosts);
  const migrating = new Set(
    migrations.flatMap(({ migration }) => [migration.from.id, migration.to.id]),
  );
  const sites = expanded ? all : chooseSites(all, migrating, COLLAPSED_SITES);
  const cards = sites.map((site) => (
    <SiteCard key={site.name} site={site} compact={site.hosts.length > NAMED_HOSTS_PER_SITE_MAX} />
  ));
  const half = Math.floor(cards.length / 2);
  return (
    <Section
      title="Sites and hosts"
      actions={
        all.length > COLLAPSED_SITES && (
          <Button small onClick={() => setExpanded(expanded ? "" : "all")}>
            {expanded ? "Show fewer sites" : `Show all ${all.length} sites`}
          </Button>
        )
      }
    >
      <div className="map-frame">
        <div className="map">
          {half > 0 && <div className="map-column">{cards.slice(0, half)}</div>}
          <Link className="map-control-plane" data-node="control-plane" to={paths.cluster()}>
            <Network />
            <strong>{cluster}</strong>
            <span className="muted small">Control plane</span>
          </Link>
          <div className="map-column">{cards.slice(half)}</div>
          <MapLines sites={sites} migrations={migrations} />
        </div>
        <div className="map-legend muted small">
          {["connected", "draining", "cordoned", "unreachable"].map((state) => (
            <span key={state} className="map-host-name" data-tone={stateTone(state)}>
              <span className="dot" />
              {state}
            </span>
          ))}
          <span className="map-total">
            {plural(hosts.length, "host")} · Bars show allocated memory
          </span>
        </div>
      </div>
    </Section>
  );
}
