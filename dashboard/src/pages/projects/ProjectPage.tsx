// One project.

import { useParams } from "react-router";
import { useApi } from "~/api";
import { paths } from "~/lib/paths";
import { Button, Card, Labels, Loaded, Meter, Page, Properties, Stat, Time } from "~/ui";
import { Bindings } from "../access/Bindings";
import { useDialog } from "../access/shared";
import { ProjectDialog } from "./ProjectDialog";
import { QUOTAS } from "./quotas";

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
              {QUOTAS.map(({ key, label, format }) => {
                const used = project.usage[key] ?? 0;
                const limit = project.spec.quota?.[key];
                return (
                  <Stat
                    key={key}
                    label={label}
                    value={format(used)}
                    detail={limit == null && "No limit"}
                  >
                    {limit != null && (
                      <Meter label={`of ${format(limit)}`} value={used} max={limit} />
                    )}
                  </Stat>
                );
              })}
            </div>
            <Card title="Details">
              <Properties
                items={[
                  [
                    "API requests per second",
                    project.spec.requests_per_second ?? "The member's limit",
                  ],
                  ["Encryption", project.spec.encrypt ? "on" : "off"],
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
