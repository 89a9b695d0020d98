// The text form of a VM's device requests, such as "a100=2, nic".

/** Formats the number of devices from each pool. */
export function formatDevices(devices: Record<string, number> = {}) {
  return Object.entries(devices)
    .map((pair) => pair.join("="))
    .join(", ");
}

/** Parses device requests. A missing count is 1. An invalid one is 0, which the API rejects. */
export function parseDevices(text: string): Record<string, number> {
  const pairs = text
    .split(/[\s,]+/)
    .filter(Boolean)
    .map((pair) => pair.split("="));
  return Object.fromEntries(pairs.map(([pool, count]) => [pool, Number(count || 1) || 0]));
}
