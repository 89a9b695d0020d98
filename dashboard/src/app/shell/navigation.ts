// The pages that the sidebar, the command palette and the keyboard shortcuts lead to.

import {
  Activity,
  Archive,
  Bell,
  Boxes,
  Braces,
  BrickWall,
  Cable,
  CalendarClock,
  ChartLine,
  Database,
  Disc3,
  Folder,
  Globe,
  HardDrive,
  Import,
  KeyRound,
  Layers,
  LayoutDashboard,
  ListChecks,
  LockKeyhole,
  type LucideIcon,
  MapPin,
  Monitor,
  Network,
  Scale,
  ScrollText,
  Server,
  ShieldCheck,
  Trash2,
  Users,
} from "lucide-react";
import { ANY_SITE, type Schema, usePermissions } from "~/api";
import { paths } from "~/lib/paths";

interface Destination {
  label: string;
  to: string;
  icon: LucideIcon;
  /** The kind that the user must be allowed to read. */
  reads?: Schema<"AccessKind">;
  /** Whether a role in a site is enough to read it. */
  bySite?: boolean;
  /** The key that opens the page after `g`. */
  key?: string;
}

const GROUPS: Record<string, Destination[]> = {
  "": [{ label: "Overview", to: paths.overview(), icon: LayoutDashboard, key: "o" }],
  Workloads: [
    { label: "VMs", to: paths.vms(), icon: Monitor, reads: "vms", bySite: true, key: "v" },
    { label: "Instance groups", to: paths.groups(), icon: Boxes, reads: "vms" },
    { label: "Images", to: paths.images(), icon: Disc3, reads: "images", key: "i" },
    { label: "Imports", to: paths.imports(), icon: Import, reads: "imports" },
    { label: "Volumes", to: paths.volumes(), icon: HardDrive, reads: "volumes" },
    { label: "Trash", to: paths.trash(), icon: Trash2, reads: "trash" },
    { label: "Storage pools", to: paths.pools(), icon: Database, reads: "pools", bySite: true },
    {
      label: "Backups",
      to: paths.backups(),
      icon: Archive,
      reads: "backups",
      bySite: true,
      key: "b",
    },
    { label: "Schedules", to: paths.schedules(), icon: CalendarClock, reads: "schedules" },
    {
      label: "Security groups",
      to: paths.securityGroups(),
      icon: BrickWall,
      reads: "security-groups",
    },
    { label: "Secrets", to: paths.secrets(), icon: LockKeyhole, reads: "secrets" },
  ],
  Infrastructure: [
    { label: "Sites", to: paths.sites(), icon: MapPin, reads: "sites", bySite: true, key: "s" },
    { label: "Blueprints", to: paths.blueprints(), icon: Layers, reads: "blueprints" },
    { label: "Hosts", to: paths.hosts(), icon: Server, reads: "hosts", bySite: true, key: "h" },
    { label: "Networks", to: paths.networks(), icon: Cable, reads: "networks", bySite: true },
    { label: "Scheduling", to: paths.scheduling(), icon: Scale, reads: "vms" },
    { label: "Cluster", to: paths.cluster(), icon: Network, reads: "cluster", key: "c" },
    { label: "Federation", to: paths.federation(), icon: Globe },
  ],
  Monitoring: [
    { label: "Alerts", to: paths.alerts(), icon: Bell, key: "a" },
    { label: "Metrics", to: paths.metrics(), icon: ChartLine },
    {
      label: "Operations",
      to: paths.operations(),
      icon: ListChecks,
      reads: "operations",
      bySite: true,
    },
    {
      label: "Events",
      to: paths.events(),
      icon: Activity,
      reads: "events",
      bySite: true,
      key: "e",
    },
    { label: "Audit log", to: paths.audit(), icon: ScrollText, reads: "audit" },
  ],
  Access: [
    { label: "Projects", to: paths.projects(), icon: Folder, key: "p" },
    { label: "Users", to: paths.users(), icon: Users, reads: "users", key: "u" },
    { label: "Roles", to: paths.roles(), icon: ShieldCheck, reads: "roles" },
    { label: "Tokens", to: paths.tokens(), icon: KeyRound },
    { label: "API reference", to: paths.apiReference(), icon: Braces },
  ],
};

/** Returns the pages that the user may read, in groups and as one list. */
export function useNavigation() {
  const { can } = usePermissions();
  const groups = Object.entries(GROUPS)
    .map(([title, pages]) => ({
      title,
      pages: pages.filter(
        (it) => !it.reads || can("read", it.reads, it.bySite ? ANY_SITE : undefined),
      ),
    }))
    .filter((group) => group.pages.length > 0);
  return { groups, pages: groups.flatMap((group) => group.pages) };
}
