// One site on the map, with its hosts.

import { Link } from "react-router";
import { formatDuration, formatPercent, plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Badge, StateBadge, stateTone } from "~/ui";
import type { MapHost, Site } from "./sites";

function hostState(host: MapHost): string {
  if (host.connectivity !== "connected") return host.connectivity;
  if (host.draining) return "draining";
  return host.cordoned ? "cordoned" : "connected";
}

function HostNode({ host, compact }: { host: MapHost; compact: boolean }) {
  const state = hostState(host);
  const share = host.capacity?.memory ? host.allocated.memory / host.capacity.memory : 0;
  const fill = `${Math.min(share, 1) * 100}%`;
  const vms = plural(host.vms, "VM");
  const title = `${host.name}: ${state}, ${vms}, ${formatPercent(share)} of memory allocated`;
  const link = {
    to: paths.host(host.name),
    title,
    "data-node": host.id,
    "data-tone": stateTone(state),
  };
  if (compact)
    return (
      <Link {...link} className="map-cell" tabIndex={-1}>
        <span style={{ height: state === "connected" ? fill : "100%" }} />
      </Link>
    );
  return (
    <Link {...link} className="map-host">
      <span className="map-host-name">
        <span className="dot" />
        <strong className="truncate">{host.name}</strong>
      </span>
      <span className="muted small">
        {vms}
        {state !== "connected" && ` · ${state}`}
      </span>
      <span className="map-host-bar">
        <span style={{ width: fill }} />
      </span>
    </Link>
  );
}

/** With `compact`, hosts are small squares, which keyboard users reach through the host list. */
export function SiteCard({
  site: { name, hosts, link, quality, unreachable },
  compact,
}: {
  site: Site;
  compact: boolean;
}) {
  return (
    <section
      className="map-site"
      data-node={`site:${name}`}
      aria-label={name ? `Site ${name}` : "No site"}
    >
      <header className="spread">
        <div className="row">
          <h3>
            <Link to={`${paths.hosts()}?${new URLSearchParams(name ? { site: name } : {})}`}>
              {name || "No site"}
            </Link>
          </h3>
          <span className="muted small">
            {plural(hosts.length, "host")} ·{" "}
            {plural(
              hosts.reduce((sum, it) => sum + it.vms, 0),
              "VM",
            )}
          </span>
          {unreachable > 0 && <Badge tone="danger">{unreachable} unreachable</Badge>}
        </div>
        <StateBadge state={`link ${quality.label}`} tone={quality.tone} />
      </header>
      <div className={compact ? "map-cells" : "map-hosts"} aria-hidden={compact}>
        {hosts.map((host) => (
          <HostNode key={host.id} host={host} compact={compact} />
        ))}
      </div>
      {link && (
        <div className="muted small">
          {formatDuration(link.rtt_us / 1000)} RTT · {formatPercent(link.loss_ppm / 1e6)} loss
        </div>
      )}
    </section>
  );
}
