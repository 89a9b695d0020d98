// The lines of the map. CSS places the nodes; this file measures and connects them.

import { useLayoutEffect, useRef, useState } from "react";
import type { Schema } from "~/api";
import type { Site } from "./sites";

/** A node's centre and half its size, in pixels from the map's top left corner. */
type NodeBox = { x: number; y: number; halfWidth: number; halfHeight: number };

const LABELLED_MIGRATIONS_MAX = 4;

function measure(map: HTMLElement): Map<string, NodeBox> {
  const origin = map.getBoundingClientRect();
  const boxes = new Map<string, NodeBox>();
  for (const node of map.querySelectorAll<HTMLElement>("[data-node]")) {
    const { x, y, width, height } = node.getBoundingClientRect();
    boxes.set(node.dataset.node ?? "", {
      x: x - origin.x + width / 2,
      y: y - origin.y + height / 2,
      halfWidth: width / 2,
      halfHeight: height / 2,
    });
  }
  return boxes;
}

function SiteLink({ from, to, site }: { from?: NodeBox; to?: NodeBox; site: Site }) {
  if (!from || !to) return null;
  const side = Math.sign(to.x - from.x);
  const start = from.x + side * from.halfWidth;
  const end = to.x - side * to.halfWidth;
  const middle = (start + end) / 2;
  return (
    <g className="map-link" data-tone={site.quality.tone}>
      <path
        d={`M${start} ${from.y}C${middle} ${from.y} ${middle} ${to.y} ${end} ${to.y}`}
        strokeDasharray={site.link ? undefined : "3 5"}
      />
      <circle cx={end} cy={to.y} r={3.5} />
    </g>
  );
}

function MigrationArc({
  from,
  to,
  label,
  index,
}: {
  from?: NodeBox;
  to?: NodeBox;
  label?: string;
  index: number;
}) {
  if (!from || !to) return null;
  const start = from.y - from.halfHeight;
  const end = to.y - to.halfHeight;
  // Different heights separate migrations between the same two hosts.
  const peak = Math.min(start, end) - 76 + (index % LABELLED_MIGRATIONS_MAX) * 18;
  const middle = (from.x + to.x) / 2;
  const path = `M${from.x} ${start}C${from.x} ${peak} ${to.x} ${peak} ${to.x} ${end}`;
  return (
    <g className="map-migration">
      <path d={path} />
      <circle cx={to.x} cy={end} r={3.5} />
      <polygon points="-6,-5 6,0 -6,5" style={{ offsetPath: `path("${path}")` }} />
      <text x={middle} y={(start + 6 * peak + end) / 8 - 7}>
        {label}
      </text>
    </g>
  );
}

/** Draws links and migrations between the `data-node` elements of its parent. */
export function MapLines({
  sites,
  migrations,
}: {
  sites: Site[];
  migrations: Schema<"OverviewMigration">[];
}) {
  const ref = useRef<SVGSVGElement>(null);
  const [boxes, setBoxes] = useState(new Map<string, NodeBox>());
  // biome-ignore lint/correctness/useExhaustiveDependencies: new sites move nodes without resizing the map
  useLayoutEffect(() => {
    const map = ref.current?.parentElement;
    if (!map) return;
    const observer = new ResizeObserver(() => setBoxes(measure(map)));
    observer.observe(map);
    return () => observer.disconnect();
  }, [sites]);
  return (
    <svg ref={ref} className="map-lines" aria-hidden="true">
      {sites.map((site) => (
        <SiteLink
          key={site.name}
          site={site}
          from={boxes.get("control-plane")}
          to={boxes.get(`site:${site.name}`)}
        />
      ))}
      {migrations.map(({ vm, migration }, index) => (
        <MigrationArc
          key={vm.id}
          index={index}
          from={boxes.get(migration.from.id)}
          to={boxes.get(migration.to.id)}
          label={index < LABELLED_MIGRATIONS_MAX ? vm.name : undefined}
        />
      ))}
    </svg>
  );
}
