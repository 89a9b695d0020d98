// Draws a chart with uPlot. This module loads on demand.

import { useEffect, useEffectEvent, useRef } from "react";
import uPlot from "uplot";
import "uplot/dist/uPlot.min.css";
import { formatByteRate, formatBytes } from "~/lib/format";
import { useTheme } from "~/lib/theme";
import { type ChartData, lineColour } from "./types";

type PlotProps = ChartData & { onHover: (index?: number) => void };

const POWERS_OF_TWO = Array.from({ length: 54 }, (_, exponent) => 2 ** exponent);

function timeLabel(ms: number, stepMs: number): string {
  if (stepMs >= 86_400_000)
    return new Date(ms).toLocaleDateString(undefined, { month: "short", day: "numeric" });
  return new Date(ms).toLocaleTimeString(undefined, {
    timeStyle: stepMs < 60_000 ? "medium" : "short",
    hourCycle: "h23",
  });
}

function options(
  element: HTMLElement,
  { lines, format, max = 0, onHover }: PlotProps,
): uPlot.Options {
  const style = getComputedStyle(element);
  const token = (name: string) => style.getPropertyValue(name);
  const axis = {
    stroke: token("--text-muted"),
    font: `11px ${style.fontFamily}`,
    ticks: { show: false },
  };
  const binary = format === formatBytes || format === formatByteRate;
  return {
    width: element.clientWidth,
    height: element.clientHeight,
    ms: 1,
    padding: [8, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, sync: { key: "page" } },
    scales: {
      y: {
        range: (_, low, high) => [Math.min(low, 0), high <= max * 1.01 ? max || 1 : high * 1.1],
      },
    },
    axes: [
      {
        ...axis,
        size: 24,
        space: 56,
        grid: { show: false },
        values: (_, ticks, _axis, _space, step) => ticks.map((ms) => timeLabel(ms, step)),
      },
      {
        ...axis,
        size: (_, labels) => 12 + 6 * Math.max(3, ...(labels ?? []).map((it) => it.length)),
        space: 34,
        grid: { stroke: token("--border"), width: 1 },
        ...(binary && { incrs: POWERS_OF_TWO }),
        values: (_, ticks) => ticks.map((value) => format(value)),
      },
    ],
    series: [
      {},
      ...lines.map(({ dashed, values }, index) => {
        const stroke = token(lineColour(index));
        // A single value has no line, so it needs a point.
        const show = (plot: uPlot) =>
          Array.from(plot.data[index + 1] ?? values).filter((it) => it != null).length < 2;
        return {
          stroke,
          width: 1.5,
          dash: dashed ? [4, 4] : undefined,
          fill: lines.length <= 2 && !dashed ? `${stroke}14` : undefined,
          points: { show },
        };
      }),
    ],
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx ?? undefined)] },
  };
}

/** The canvas of a chart. It fills its parent. */
export default function Plot(props: PlotProps) {
  const { timesMs, lines, max } = props;
  const ref = useRef<HTMLDivElement>(null);
  const plot = useRef<uPlot>(null);
  const appearance = [useTheme().theme, max, ...lines.map((line) => line.dashed)].join();
  const create = useEffectEvent(
    (element: HTMLElement) =>
      new uPlot(options(element, props), [timesMs, ...lines.map((line) => line.values)], element),
  );
  // biome-ignore lint/correctness/useExhaustiveDependencies: uPlot reads its options only once
  useEffect(() => {
    const element = ref.current;
    if (!element) return;
    const created = create(element);
    plot.current = created;
    const observer = new ResizeObserver(() =>
      created.setSize({ width: element.clientWidth, height: element.clientHeight }),
    );
    observer.observe(element);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [appearance]);
  useEffect(
    () => plot.current?.setData([timesMs, ...lines.map((line) => line.values)]),
    [timesMs, lines],
  );
  return <div ref={ref} className="chart-plot" />;
}
