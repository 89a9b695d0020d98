// Formatting of numbers, sizes and times for display.

type MaybeNumber = number | null | undefined;

/** Shown in place of a missing value. */
export const MISSING = "–";

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });
const dateTime = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

const orMissing = (format: (value: number) => string) => (value: MaybeNumber) =>
  value == null || !Number.isFinite(value) ? MISSING : format(value);

/** Formats a number as `12,345` or `1.23`. */
export const formatNumber = orMissing((value) =>
  (Math.abs(value) >= 100 ? whole : short).format(value),
);

function scaled(value: number, base: number, [unit, ...larger]: string[]): string {
  if (Math.round(Math.abs(value)) >= base && larger.length > 0)
    return scaled(value / base, base, larger);
  return `${formatNumber(value)} ${unit}`;
}

/** Formats bytes as `1.5 GiB`. */
export const formatBytes = orMissing((bytes) =>
  scaled(bytes, 1024, ["B", "KiB", "MiB", "GiB", "TiB", "PiB"]),
);

/** Formats bytes per second as `1.5 MiB/s`. */
export const formatByteRate = orMissing((rate) => `${formatBytes(rate)}/s`);

/** Formats bits per second as `100 Mbit/s`. */
export const formatBitrate = orMissing((rate) =>
  scaled(rate, 1000, ["bit/s", "kbit/s", "Mbit/s", "Gbit/s", "Tbit/s"]),
);

/** Formats a ratio, where 1 is `100%`. */
export const formatPercent = orMissing(
  (ratio) => `${Number((ratio * 100).toFixed(Math.abs(ratio) < 0.1 ? 1 : 0))}%`,
);

const TIME_UNITS = [
  ["d", 86_400_000],
  ["h", 3_600_000],
  ["min", 60_000],
  ["s", 1000],
] as const;

function durationParts(ms: number, count: number): string {
  const first = TIME_UNITS.findIndex(([, size]) => ms >= size);
  const parts = [];
  let rest = ms;
  for (const [unit, size] of TIME_UNITS.slice(first, first + count)) {
    if (rest >= size) parts.push(`${Math.floor(rest / size)} ${unit}`);
    rest %= size;
  }
  return parts.join(" ");
}

/** Formats milliseconds as `250 ms`, `1.5 s` or `2 h 5 min`. */
export const formatDuration = orMissing((ms) =>
  ms < 60_000 ? scaled(ms, 1000, ["ms", "s"]) : durationParts(ms, 2),
);

/** Formats an RFC 3339 time or epoch milliseconds in the user's locale and time zone. */
export function formatDateTime(at: string | number): string {
  return orMissing(dateTime.format)(new Date(at).getTime());
}

/** Formats a time as `5 min ago` or `in 2 d`. */
export function formatAgo(at: string | number, nowMs = Date.now()): string {
  const ageMs = nowMs - new Date(at).getTime();
  if (Math.abs(ageMs) < 10_000) return "just now";
  // With one unit, a deadline in 119 minutes would read "in 1 h".
  const span = durationParts(Math.abs(ageMs), ageMs < -3_600_000 ? 2 : 1);
  return ageMs > 0 ? `${span} ago` : `in ${span}`;
}

/** Formats a count with its noun, as in `1 VM` and `2 VMs`. */
export function plural(count: number, one: string, many = `${one}s`): string {
  return `${formatNumber(count)} ${count === 1 ? one : many}`;
}

/** Capitalises the first letter. */
export function sentenceCase(text: string): string {
  return text.charAt(0).toUpperCase() + text.slice(1);
}

/** Quotes one argument for a POSIX shell, if it needs quotes. */
export function shellQuote(argument: string): string {
  return /^[\w@%+=:,./-]+$/.test(argument) ? argument : `'${argument.replaceAll("'", "'\\''")}'`;
}
