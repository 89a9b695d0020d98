// The URL of every page.

type ProjectObject = { project: string; name: string };

const join = (...parts: (string | undefined)[]) =>
  parts.map((part) => (part ? `/${encodeURIComponent(part)}` : "")).join("");

/** Builds links to pages. An object's id works in place of its name. */
export const paths = {
  overview: () => "/",
  vms: () => "/vms",
  vmCreate: () => "/vms/new",
  vm: (vm: ProjectObject, tab?: string) => join("vms", vm.project, vm.name, tab),
  vmEdit: (vm: ProjectObject) => join("vms", vm.project, vm.name, "edit"),
  consoleWindow: (vm: ProjectObject, kind: "serial" | "vnc") =>
    join("console", vm.project, vm.name, kind),
  groups: () => "/groups",
  groupCreate: () => "/groups/new",
  group: (group: ProjectObject) => join("groups", group.project, group.name),
  groupEdit: (group: ProjectObject) => join("groups", group.project, group.name, "edit"),
  images: () => "/images",
  imports: () => "/imports",
  importCreate: () => "/imports/new",
  importBatch: (batch: ProjectObject) => join("imports", batch.project, batch.name),
  pools: () => "/pools",
  networks: () => "/networks",
  network: (name: string) => `/networks/${name}`,
  volumes: () => "/volumes",
  trash: () => "/trash",
  backups: (tab?: string) => join("backups", tab),
  backup: (backup: ProjectObject) => join("backups", backup.project, backup.name),
  schedules: () => "/schedules",
  scheduleCreate: () => "/schedules/new",
  schedule: (it: ProjectObject) => join("schedules", it.project, it.name),
  scheduleEdit: (it: ProjectObject) => join("schedules", it.project, it.name, "edit"),
  secrets: () => "/secrets",
  securityGroups: () => "/security-groups",
  sites: () => "/sites",
  blueprints: () => "/blueprints",
  blueprint: (name: string) => join("blueprints", name),
  site: (name: string) => join("sites", name),
  hosts: () => "/hosts",
  unclaimedHosts: () => "/unclaimed-hosts",
  host: (name: string, tab?: string) => join("hosts", name, tab),
  scheduling: (tab?: string) => join("scheduling", tab),
  cluster: (tab?: string) => join("cluster", tab),
  federation: (tab?: string) => join("federation", tab),
  alerts: (tab?: string) => join("alerts", tab),
  metrics: () => "/explore",
  operations: () => "/operations",
  events: () => "/events",
  audit: () => "/audit",
  projects: () => "/projects",
  project: (name: string, tab?: string) => join("projects", name, tab),
  users: () => "/users",
  roles: (tab?: string) => join("roles", tab),
  tokens: (tab?: string) => join("tokens", tab),
  account: (tab?: string) => join("account", tab),
  apiReference: () => "/reference",
  login: (next = "/") => (next === "/" ? "/login" : `/login?${new URLSearchParams({ next })}`),
};

/** Returns `next` if it is a path on this server and otherwise `/`, to prevent open redirects. */
export function returnPath(next: string | null): string {
  return next && /^\/(?!\/)[^\\\s]*$/.test(next) ? next : "/";
}
