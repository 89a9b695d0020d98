// A time-series chart with its title and legend.

import { lazy, type ReactNode, Suspense, useState } from "react";
import { formatDateTime, MISSING } from "~/lib/format";
import { type ChartData, lineColour } from "./types";

export type { ChartLine } from "./types";

const Plot = lazy(() => import("./Plot"));

interface ChartProps extends ChartData {
  title: string;
  /** Shown beside the title. */
  note?: ReactNode;
  /** Shown while there are no values. */
  placeholder?: ReactNode;
}

/** A chart whose legend gives the latest values, or those under the pointer. */
export function Chart({
  title,
  note,
  placeholder = "No samples in this period",
  ...data
}: ChartProps) {
  const [hovered, setHovered] = useState<number>();
  const hoveredMs = hovered === undefined ? undefined : data.timesMs[hovered];
  const hasValues = data.lines.some((line) => line.values.some((value) => value !== null));
  return (
    <figure className="card chart" aria-label={title}>
      <figcaption className="spread">
        <strong>{title}</strong>
        <span className="muted small">{hoveredMs ? formatDateTime(hoveredMs) : note}</span>
      </figcaption>
      <div className="chart-area">
        {hasValues ? (
          <Suspense>
            <Plot {...data} onHover={setHovered} />
          </Suspense>
        ) : (
          placeholder
        )}
      </div>
      <ul className="chart-legend">
        {data.lines.map(({ label, values }, index) => {
          const value =
            hovered === undefined ? values.findLast((it) => it !== null) : values[hovered];
          return (
            // biome-ignore lint/suspicious/noArrayIndexKey: labels can repeat, and the position sets the colour
            <li key={index}>
              <span className="dot" style={{ color: `var(${lineColour(index)})` }} />
              <span className="muted">{label}</span>
              {value == null ? MISSING : data.format(value)}
            </li>
          );
        })}
      </ul>
    </figure>
  );
}
