// The data that a chart draws.

/** One line of a chart, with a value or null for each time. */
export interface ChartLine {
  label: string;
  values: (number | null)[];
  dashed?: boolean;
}

/** The lines of a chart and their axes. */
export interface ChartData {
  /** Milliseconds since the Unix epoch, ascending. */
  timesMs: number[];
  lines: ChartLine[];
  format: (value: number) => string;
  /** The value axis reaches at least this value. */
  max?: number;
}

/** Returns the CSS variable that holds the colour of the line at `index`. */
export const lineColour = (index: number) => `--chart-${(index % 6) + 1}`;
