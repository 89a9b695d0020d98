// Which events make which responses out of date.

/** Kinds of objects that decide what a user may do. */
export const ACCESS = ["user", "role", "binding", "project"];

/** Kinds of event objects by the first path segment. Any event refreshes a path not listed here. */
const TOPICS: Record<string, string[]> = {
  "api-tokens": ["api-token", "user"],
  auth: ACCESS,
  "backup-coverage": ["backup", "repository", "schedule", "vm", "operation"],
  backups: ["backup", "repository", "operation"],
  bindings: ACCESS,
  blueprints: ["blueprint", "site", "host"],
  federation: ["peer"],
  "git-sources": ["git-source"],
  "host-groups": ["host-group", "host", "vm"],
  hosts: ["host", "host-group", "vm", "operation"],
  images: ["image", "operation"],
  "import-batches": ["import-batch", "vm"],
  "import-sources": ["import-source"],
  "instance-groups": ["instance-group", "vm", "host"],
  logins: ["login", "user"],
  members: ["member", "cluster"],
  metrics: [],
  networks: ["network", "host", "vm"],
  "openapi.json": [],
  "peer-tokens": ["peer-token", "peer"],
  peers: ["peer"],
  "project-networks": ["network"],
  reservations: ["reservation"],
  roles: ACCESS,
  "schedule-preview": [],
  schedules: ["schedule"],
  "scheduling-policies": ["scheduling-policy"],
  secrets: ["secret"],
  "security-groups": ["security-group", "vm"],
  "site-credentials": ["site-credential", "site"],
  sites: ["site", "host", "vm"],
  tokens: ["token", "host", "member", "site"],
  users: ACCESS,
  "vm-search": ["vm", "host", "operation"],
  vms: ["vm", "host", "operation"],
  volumes: ["host", "pool", "vm", "operation"],
};

/**
 * Whether `cause` can change the response of `path`.
 *
 * `cause` is the kind of an event's object, `write` for a change made in this tab, or `connect` for
 * a new event stream. `live` replaces the path's usual kinds.
 */
export function isAffected(path: string, cause: string, live?: string[]): boolean {
  const segment = /^\/api\/v1\/([^/]+)/.exec(path)?.[1];
  const kinds = live ?? (segment ? TOPICS[segment] : []);
  if (!kinds) return true;
  return cause === "write" || cause === "connect" ? kinds.length > 0 : kinds.includes(cause);
}
