// Bars for the use of a capacity and for progress.

import type { ReactNode } from "react";
import { formatPercent } from "~/lib/format";
import type { Tone } from "~/lib/toast";

interface BarProps {
  label: string;
  value: number;
  max?: number;
  /** Replaces the percentage, as in `3 of 8 GiB`. */
  detail?: ReactNode;
  tone?: Tone;
}

function Bar({
  kind,
  label,
  value,
  max = 1,
  detail,
  tone,
}: BarProps & { kind: "meter" | "progressbar" }) {
  const ratio = max > 0 ? value / max : 0;
  const percent = Math.min(Math.max(ratio, 0), 1) * 100;
  const level = ratio >= 0.95 ? "danger" : ratio >= 0.8 ? "warn" : "info";
  const aria = { role: kind, "aria-label": label, "aria-valuenow": Math.round(percent) };
  return (
    <div className="meter" data-tone={tone ?? level}>
      <span className="meter-label">{label}</span>
      <span className="meter-detail">{detail ?? formatPercent(ratio)}</span>
      <div className="meter-track" {...aria}>
        <div style={{ width: `${percent}%` }} />
      </div>
    </div>
  );
}

/** Shows how full something is, and warns from 80%. In a table it takes one line, without the label. */
export const Meter = (props: BarProps) => <Bar kind="meter" {...props} />;

/** Shows how much of a task is done. */
export const Progress = (props: BarProps) => <Bar kind="progressbar" tone="info" {...props} />;
