// The projects that the user may see.

import { Plus } from "lucide-react";
import { Link } from "react-router";
import { api, type Schema, unwrap, useList } from "~/api";
import { paths } from "~/lib/paths";
import { Button, EmptyState, Page, Table } from "~/ui";
import { useDialog } from "../access/shared";
import { ProjectDialog } from "./ProjectDialog";
import { QUOTAS, QuotaMeter } from "./quotas";

type Project = Schema<"ProjectView">;
const needs = ["write", "projects"] as const;

/** Lists projects with the use of their quotas. */
export default function ProjectListPage() {
  const projects = useList("/api/v1/projects");
  const { dialog, open, close, removal } = useDialog();
  const actions = (project: Project) => [
    {
      label: "Edit",
      needs,
      onSelect: () => open(<ProjectDialog project={project} onClose={close} />),
    },
    project.name !== "default" &&
      removal({
        kind: "project",
        name: project.name,
        typed: true,
        needs: ["delete", "projects"],
        consequence: "Only an empty project can be deleted.",
        run: () =>
          unwrap(
            api.DELETE("/api/v1/projects/{project}", {
              params: { path: { project: project.name } },
            }),
          ),
      }),
  ];
  return (
    <Page
      title="Projects"
      description="Each project has its own VMs, images, volumes, secrets and quota."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={needs}
          onClick={() => open(<ProjectDialog onClose={close} />)}
        >
          Create project
        </Button>
      }
    >
      <Table
        fill
        label="Projects"
        list={projects}
        rowKey={(project) => project.id}
        actions={actions}
        empty={
          <EmptyState title="No projects">Ask an administrator for a role in a project.</EmptyState>
        }
        columns={[
          {
            header: "Name",
            cell: ({ name }) => <Link to={paths.project(name)}>{name}</Link>,
            sortBy: ({ name }) => name,
          },
          { header: "Description", secondary: true, cell: ({ spec }) => spec.description },
          // The page of a project has the rest.
          ...QUOTAS.slice(0, 4).map((quota) => ({
            header: quota.label,
            width: quota.key === "vms" || quota.key === "vcpus" ? 124 : 176,
            secondary: quota.key !== "vms",
            cell: (project: Project) => <QuotaMeter project={project} quota={quota} />,
            sortBy: (project: Project) => project.usage[quota.key] ?? 0,
          })),
        ]}
      />
      {dialog}
    </Page>
  );
}
