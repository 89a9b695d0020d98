// One project.

import { useParams } from "react-router";
import { useApi } from "~/api";
import { paths } from "~/lib/paths";
import { Button, Card, Labels, Loaded, Page, Properties, Time } from "~/ui";
import { Bindings } from "../access/Bindings";
import { useDialog } from "../access/shared";
import { ProjectDialog } from "./ProjectDialog";
import { QUOTAS, QuotaMeter } from "./quotas";

/** Shows a project's quota and who has access to it. */
export default function ProjectPage() {
  const name = useParams().project ?? "";
  const query = useApi("/api/v1/projects/{project}", { path: { project: name } });
  const { dialog, open, close } = useDialog();
  return (
    <Page
      title={query.data?.name ?? name}
      crumbs={[{ label: "Projects", to: paths.projects() }]}
      description={query.data?.spec.description}
      actions={
        query.data && (
          <Button
            needs={["write", "projects"]}
            onClick={() => open(<ProjectDialog project={query.data} onClose={close} />)}
          >
            Edit project
          </Button>
        )
      }
    >
      <Loaded query={query}>
        {(project) => (
          <>
            <div className="grid-stats">
              {QUOTAS.map((quota) => (
                <Card key={quota.key} title={quota.label}>
                  <QuotaMeter project={project} quota={quota} />
                </Card>
              ))}
            </div>
            <Card title="Details">
              <Properties
                items={[
                  [
                    "API requests per second",
                    project.spec.requests_per_second ?? "The member's limit",
                  ],
                  ["Labels", <Labels key="labels" labels={project.labels} />],
                  ["Created", <Time key="created" at={project.created_at} />],
                ]}
              />
            </Card>
            <Bindings project={project.name} />
          </>
        )}
      </Loaded>
      {dialog}
    </Page>
  );
}
