// Sends visitors to the login page, and gives all other pages the session and live updates.

import { useEffect, useMemo } from "react";
import { Navigate, Outlet, useLocation } from "react-router";
import { forgetLogin, loggedIn, passwordPrompt, SessionContext, useApi, useList } from "~/api";
import { followEvents } from "~/api/live/stream";
import { paths } from "~/lib/paths";
import { Button, EmptyState, Spinner } from "~/ui";
import { ConfirmLoginDialog } from "./ConfirmLoginDialog";
import { useProjectSelection } from "./project-selection";

function Session() {
  useEffect(followEvents, []);
  const onConfirmed = passwordPrompt.useValue();
  const who = useApi("/api/v1/auth/whoami");
  const projects = useList(
    "/api/v1/projects",
    {},
    { all: true, live: ["project", "binding", "role", "user"] },
  );
  const project = useProjectSelection(projects.total === undefined ? undefined : projects.items);
  const permissions = useApi(
    "/api/v1/auth/permissions",
    { query: { project: project.current } },
    { keepPrevious: true },
  );
  const clusterRules = permissions.data?.cluster;
  const session = useMemo(
    () => who.data && { who: who.data, project, clusterRules: clusterRules ?? [] },
    [who.data, project, clusterRules],
  );
  if (session && !projects.isPending && !permissions.isPending)
    return (
      <SessionContext value={session}>
        <Outlet />
        {onConfirmed && <ConfirmLoginDialog onDone={onConfirmed} />}
      </SessionContext>
    );
  if (!who.error) return <Spinner />;
  return (
    <main>
      <EmptyState
        title="Cannot load the dashboard"
        action={<Button onClick={forgetLogin}>Log in again</Button>}
      >
        {who.error.message}
      </EmptyState>
    </main>
  );
}

/** The parent route of every page that needs a login. */
export function SessionGate() {
  const { pathname, search } = useLocation();
  return loggedIn.useValue() ? (
    <Session />
  ) : (
    <Navigate to={paths.login(pathname + search)} replace />
  );
}
