// The selected project. It is kept in the URL, and carried over when a link does not name one.

import { useEffect, useMemo } from "react";
import { useLocation } from "react-router";
import type { ProjectSelection, Schema } from "~/api";
import { useUrlState } from "~/lib/url-state";

let remembered: string | undefined;

/** Returns the selected project; undefined for all projects. */
export function selectedProject(search = location.search): string | undefined {
  return new URLSearchParams(search).get("project") || remembered;
}

/** Returns the query parameters that restrict a list to `project`. */
export function scopeOf(project?: string): ProjectSelection["scope"] {
  return project ? { project } : { all_projects: true };
}

/** Drops the selection if it is not among `projects`, which is undefined while loading. */
export function useProjectSelection(projects?: Schema<"ProjectView">[]): ProjectSelection {
  const wanted = selectedProject(useLocation().search);
  const [inUrl, setInUrl] = useUrlState("project");
  const selected = !projects || projects.some((it) => it.name === wanted) ? wanted : undefined;
  useEffect(() => {
    remembered = selected;
    if (inUrl !== (selected ?? "")) setInUrl(selected ?? "");
  }, [selected, inUrl, setInUrl]);
  return useMemo(() => {
    const fallback = projects?.find((it) => it.name === "default") ?? projects?.[0];
    const select = (project?: string) => {
      remembered = project;
      setInUrl(project ?? "");
    };
    return {
      selected,
      scope: scopeOf(selected),
      current: selected ?? fallback?.name ?? "default",
      projects: projects ?? [],
      select,
    };
  }, [selected, projects, setInUrl]);
}
