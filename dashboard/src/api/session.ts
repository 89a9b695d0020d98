// The logged-in user, the selected project and the user's permissions.

import { createContext, useContext } from "react";
import { api, unwrap } from "./client";
import { forgetLogin } from "./login";
import { useApi } from "./queries";
import type { Schema } from "./types";

type Verb = Schema<"Verb">;
type AccessKind = Schema<"AccessKind">;

/**
 * A permission that an action needs. The project defaults to the current one. Only an action that a
 * role in a site covers names its object's site.
 */
export type Permission = readonly [
  verb: Verb,
  kind: AccessKind,
  project?: string,
  site?: string | null,
];

/** Stands for each of the user's sites, where the API itself filters or checks the objects. */
export const ANY_SITE = "*";

/** The state of the project switcher. */
export interface ProjectSelection {
  /** The chosen project; undefined for all projects. */
  selected?: string;
  /** The query parameters that restrict a list to the choice. */
  scope: { project?: string; all_projects?: boolean };
  /** The project in which to create objects by default. */
  current: string;
  /** The projects that the user may see. Their `usage` is not kept current. */
  projects: Schema<"ProjectView">[];
  select: (project?: string) => void;
}

/** What every page behind the login can rely on. */
export const SessionContext = createContext<{
  who: Schema<"WhoAmI">;
  project: ProjectSelection;
  clusterRules: Schema<"PermissionRule">[];
} | null>(null);

function useSessionContext() {
  const session = useContext(SessionContext);
  if (!session) throw new Error("the session is only available on pages that need a login");
  return session;
}

/** Returns the logged-in user. */
export const useSession = () => useSessionContext().who;

/** Returns the state of the project switcher. */
export const useProject = () => useSessionContext().project;

/** Returns what the user may do in the cluster and in `project`, by default the current one. */
export function usePermissions(project?: string) {
  const session = useContext(SessionContext);
  const query = { project: project ?? session?.project.current };
  const { data, isPending } = useApi(
    "/api/v1/auth/permissions",
    { query },
    { enabled: session !== null },
  );
  const rules = [...(session?.clusterRules ?? []), ...(data?.project ?? [])];
  const rulesIn = (site?: string | null) =>
    (data?.sites ?? [])
      .filter((it) => site === ANY_SITE || it.site === site)
      .flatMap((it) => it.rules);
  const can = (verb: Verb, kind: AccessKind, site?: string | null) =>
    [...rules, ...rulesIn(site)].some(
      (rule) => rule.verbs.includes(verb) && rule.kinds.includes(kind),
    );
  /** Explains why an action is forbidden; undefined if it is allowed. */
  const denial = (verb: Verb, kind: AccessKind, site?: string | null) => {
    if (can(verb, kind, site)) return undefined;
    if (isPending) return "Checking your permissions";
    if (!site && can(verb, kind, ANY_SITE)) return "A role in a site does not cover this action";
    return `You need the permission "${verb} ${kind}"${project ? ` in project ${project}` : ""}`;
  };
  return { can, denial, isPending };
}

/** Explains why the user lacks `needs`; undefined if nothing is missing. */
export function useDenial(needs?: Permission): string | undefined {
  const { denial } = usePermissions(needs?.[2]);
  return needs && denial(needs[0], needs[1], needs[3]);
}

/** Ends the login. Throws `ApiError` if the member could not end it. */
export async function logOut() {
  await unwrap(api.POST("/api/v1/auth/logout"));
  forgetLogin();
}
