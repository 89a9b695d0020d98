// A small line chart without axes.

import { MISSING } from "~/lib/format";

const WIDTH = 80;
const HEIGHT = 20;

/** Draws `values` on a scale from zero to at least `max`. A null leaves a gap. */
export function Sparkline({
  label,
  values = [],
  max = 0,
}: {
  label: string;
  values?: readonly (number | null)[];
  max?: number;
}) {
  if (values.every((value) => value === null)) return <span className="muted">{MISSING}</span>;
  const top = Math.max(max, ...values.map((value) => value ?? 0)) || 1;
  const steps = values.map((value, index) => {
    if (value === null) return "";
    const point = `${((index / Math.max(values.length - 1, 1)) * WIDTH).toFixed(1)} ${((1 - value / top) * HEIGHT).toFixed(1)}`;
    return values[index - 1] == null ? `M${point}h0` : `L${point}`;
  });
  return (
    <svg
      className="sparkline"
      role="img"
      aria-label={label}
      viewBox={`0 0 ${WIDTH} ${HEIGHT}`}
      preserveAspectRatio="none"
    >
      <line x2={WIDTH} y1={HEIGHT} y2={HEIGHT} />
      <path d={steps.join("")} />
    </svg>
  );
}
