// The route table. Every page except the overview loads on demand.

import { type ComponentType, lazy } from "react";
import type { RouteObject } from "react-router";
import OverviewPage from "~/pages/overview/OverviewPage";
import { NotFoundPage } from "./errors";
import { SessionGate } from "./SessionGate";
import { Shell } from "./shell/Shell";

function page(path: string, load: () => Promise<{ default: ComponentType }>): RouteObject {
  return { path, Component: lazy(load), handle: { load } };
}

const shellPages: RouteObject[] = [
  { index: true, Component: OverviewPage },
  page("vms", () => import("~/pages/vms/VmListPage")),
  page("vms/new", () => import("~/pages/vm-form/VmCreatePage")),
  page("vms/:project/:vm/edit", () => import("~/pages/vm-form/VmEditPage")),
  page("vms/:project/:vm/:tab?", () => import("~/pages/vm/VmPage")),
  page("groups", () => import("~/pages/scheduling/groups/GroupListPage")),
  page("groups/new", () => import("~/pages/scheduling/groups/GroupFormPage")),
  page("groups/:project/:group", () => import("~/pages/scheduling/groups/GroupPage")),
  page("groups/:project/:group/edit", () => import("~/pages/scheduling/groups/GroupFormPage")),
  page("images", () => import("~/pages/images/ImagesPage")),
  page("imports", () => import("~/pages/imports/ImportListPage")),
  page("imports/new", () => import("~/pages/imports/BatchCreatePage")),
  page("imports/:project/:batch", () => import("~/pages/imports/BatchPage")),
  page("pools", () => import("~/pages/volumes/PoolsPage")),
  page("volumes", () => import("~/pages/volumes/VolumesPage")),
  page("trash", () => import("~/pages/trash/TrashPage")),
  page("backups", () => import("~/pages/backups/BackupListPage")),
  page("backups/repositories", () => import("~/pages/backups/repositories/RepositoriesPage")),
  page("backups/coverage", () => import("~/pages/backups/CoveragePage")),
  page("backups/:project/:backup", () => import("~/pages/backups/BackupPage")),
  page("schedules", () => import("~/pages/backups/schedules/ScheduleListPage")),
  page("schedules/new", () => import("~/pages/backups/schedules/ScheduleFormPage")),
  page("schedules/:project/:schedule", () => import("~/pages/backups/schedules/SchedulePage")),
  page(
    "schedules/:project/:schedule/edit",
    () => import("~/pages/backups/schedules/ScheduleFormPage"),
  ),
  page("security-groups", () => import("~/pages/networks/SecurityGroupsPage")),
  page("secrets", () => import("~/pages/access/SecretsPage")),
  page("networks", () => import("~/pages/networks/NetworkListPage")),
  page("networks/:network", () => import("~/pages/networks/NetworkPage")),
  page("sites", () => import("~/pages/sites/SiteListPage")),
  page("sites/:site", () => import("~/pages/sites/SitePage")),
  page("blueprints", () => import("~/pages/blueprints/BlueprintListPage")),
  page("blueprints/:blueprint", () => import("~/pages/blueprints/BlueprintPage")),
  page("hosts", () => import("~/pages/hosts/HostListPage")),
  page("unclaimed-hosts", () => import("~/pages/hosts/UnclaimedPage")),
  page("hosts/:host/:tab?", () => import("~/pages/hosts/HostPage")),
  page("scheduling/:tab?", () => import("~/pages/scheduling/SchedulingPage")),
  page("cluster/:tab?", () => import("~/pages/cluster/ClusterPage")),
  page("federation/:tab?", () => import("~/pages/federation/FederationPage")),
  page("alerts/:tab?", () => import("~/pages/alerts/AlertsPage")),
  page("explore", () => import("~/pages/metrics/ExplorerPage")),
  page("operations", () => import("~/pages/operations/OperationsPage")),
  page("events", () => import("~/pages/events/EventsPage")),
  page("audit", () => import("~/pages/events/AuditPage")),
  page("projects", () => import("~/pages/projects/ProjectListPage")),
  page("projects/:project/:tab?", () => import("~/pages/projects/ProjectPage")),
  page("users", () => import("~/pages/access/UsersPage")),
  page("roles/:tab?", () => import("~/pages/access/RolesPage")),
  page("tokens/:tab?", () => import("~/pages/access/TokensPage")),
  page("account/:tab?", () => import("~/pages/access/AccountPage")),
  page("reference", () => import("~/pages/reference/ApiReferencePage")),
  { path: "*", Component: NotFoundPage },
];

/** All routes. `handle.load` fetches a page's code. */
export const routes: RouteObject[] = [
  page("login", () => import("~/pages/login/LoginPage")),
  {
    Component: SessionGate,
    children: [
      page("console/:project/:vm/:kind", () => import("~/pages/vm/ConsoleWindow")),
      { Component: Shell, children: shellPages },
    ],
  },
];
