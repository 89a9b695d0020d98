// Bindings, which give a role to a user or group.

import { Plus } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useList, usePermissions, useProject } from "~/api";
import { SiteField } from "~/pages/sites/SiteField";
import {
  Button,
  CheckboxField,
  EmptyState,
  FormDialog,
  ProjectField,
  Section,
  SelectField,
  Table,
  TextField,
} from "~/ui";
import { RoleField, useDialog } from "./shared";

/** Creates a binding. Without `project`, the user chooses a project, a site or the cluster. */
export function BindingDialog(props: {
  project?: string;
  subject?: Schema<"BindingSubject">;
  onClose: () => void;
}) {
  const { current } = useProject();
  const [project, setProject] = useState(props.project ?? current);
  const [clusterWide, setClusterWide] = useState(false);
  const [siteName, setSite] = useState("");
  const site = clusterWide ? "" : siteName;
  const [kind, setKind] = useState(props.subject?.kind ?? "user");
  const [subject, setSubject] = useState(props.subject?.name ?? "");
  const [role, setRole] = useState("viewer");
  const [name, setName] = useState("");
  const suggestedName = `${subject || kind}-${role}`.toLowerCase().replace(/[^a-z0-9]+/g, "-");
  const query = { project: clusterWide || site ? "default" : project };
  const body = {
    name: name || suggestedName,
    spec: {
      role,
      subject: { kind, name: subject },
      cluster_wide: clusterWide,
      site: site || undefined,
    },
  };
  return (
    <FormDialog
      title="Grant role"
      submitLabel="Grant"
      needs={["write", "bindings", query.project]}
      onSubmit={() => unwrap(api.POST("/api/v1/bindings", { params: { query }, body }))}
      onClose={props.onClose}
    >
      <SelectField label="Grant to" options={["user", "group"]} value={kind} onChange={setKind} />
      <TextField
        label={kind === "user" ? "User" : "Group"}
        name="/spec/subject"
        hint={kind === "group" ? "Write an external group as oidc:NAME or ldap:NAME" : undefined}
        required
        value={subject}
        onChange={setSubject}
      />
      <RoleField label="Role" name="/spec/role" value={role} onChange={setRole} />
      {!props.project && (
        <CheckboxField
          label="Cluster-wide"
          name="/spec/cluster_wide"
          hint="Applies to the cluster and all projects"
          value={clusterWide}
          onChange={setClusterWide}
        />
      )}
      {!props.project && !clusterWide && (
        <SiteField
          name="/spec/site"
          placeholder="None"
          hint="Applies to the hosts and VMs of one site, in all projects"
          value={site}
          onChange={setSite}
        />
      )}
      {!props.project && !clusterWide && !site && (
        <ProjectField value={project} onChange={setProject} />
      )}
      <TextField
        label="Binding name"
        name="/name"
        placeholder={suggestedName}
        value={name}
        onChange={setName}
      />
    </FormDialog>
  );
}

/** Lists the bindings of `project`, by default of the selected projects. */
export function Bindings({ project }: { project?: string }) {
  const { scope } = useProject();
  const denial = usePermissions(project).denial("read", "bindings");
  const bindings = useList("/api/v1/bindings", project ? { project } : scope, {
    enabled: !denial,
    keepPrevious: false,
  });
  const { dialog, open, close, removal } = useDialog();
  return (
    <Section
      title="Bindings"
      description="A binding gives a role to a user or group. Changes apply to existing logins."
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "bindings", project]}
          onClick={() => open(<BindingDialog project={project} onClose={close} />)}
        >
          Grant role
        </Button>
      }
    >
      {denial ? (
        <EmptyState title={denial} />
      ) : (
        <Table
          label="Bindings"
          list={bindings}
          rowKey={(binding) => binding.id}
          empty={
            <EmptyState title="No bindings">
              Only users with a cluster-wide role have access.
            </EmptyState>
          }
          actions={({ id, name, project, spec }) => [
            removal({
              kind: "binding",
              name,
              needs: ["delete", "bindings", project],
              consequence: `The ${spec.subject.kind} ${spec.subject.name} loses the role ${spec.role} that this binding grants.`,
              run: () =>
                unwrap(
                  api.DELETE("/api/v1/bindings/{binding}", {
                    params: { path: { binding: id }, query: { project } },
                  }),
                ),
            }),
          ]}
          columns={[
            {
              header: "Granted to",
              cell: ({ spec }) => (
                <>
                  {spec.subject.name} <span className="muted">{spec.subject.kind}</span>
                </>
              ),
            },
            { header: "Role", cell: ({ spec }) => spec.role },
            {
              header: "Scope",
              cell: ({ spec, project }) => {
                if (spec.site) return `Site ${spec.site}`;
                return spec.cluster_wide ? "Cluster-wide" : project;
              },
            },
            { header: "Name", secondary: true, cell: (binding) => binding.name },
          ]}
        />
      )}
      {dialog}
    </Section>
  );
}
