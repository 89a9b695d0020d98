// The summary and the credentials of a cloud host.

import { useState } from "react";
import { api, type Schema, unwrap, useList, usePermissions, useProject } from "~/api";
import { formatBytes, formatNumber } from "~/lib/format";
import {
  Card,
  ErrorNotice,
  FormDialog,
  Labels,
  Notice,
  ProjectField,
  Properties,
  Section,
  SelectField,
  Table,
  Time,
} from "~/ui";
import type { HostDialogProps } from "./dialogs";
import { AllocationCard } from "./resources";

type Props = { host: Schema<"HostView"> };

/** Chooses the secret that a cloud host's agent receives, or withdraws it. */
export function CredentialsDialog({ host, onClose }: HostDialogProps) {
  const { current } = useProject();
  const [secret, setSecret] = useState(host.credentials ?? { project: current, name: "" });
  const { project, name } = secret;
  const enabled = usePermissions(project).can("read", "secrets");
  const secrets = useList(
    "/api/v1/secrets",
    { project },
    { all: true, keepPrevious: false, enabled },
  );
  const withdraws = Boolean(host.credentials) && !name;
  const request = { params: { path: { host: host.id } }, body: { secret: name ? secret : null } };
  return (
    <FormDialog
      title={`Cloud credentials of ${host.name}`}
      submitLabel={withdraws ? "Withdraw credentials" : "Save"}
      danger={withdraws}
      needs={withdraws ? undefined : ["write", "secrets", project]}
      onSubmit={() => unwrap(api.PUT("/api/v1/hosts/{host}/credentials", request))}
      onClose={onClose}
    >
      <p>
        The host's agent receives the secret's value. Without credentials, its instances keep
        running and cannot be managed.
      </p>
      <ProjectField
        hint="Use a project that only administrators can access"
        value={project}
        onChange={(project) => setSecret({ project, name: "" })}
      />
      <SelectField
        label="Secret"
        name="/secret"
        required={!withdraws}
        hint={secrets.total === 0 && `Project ${project} has no secrets`}
        options={[{ value: "", label: "None" }, ...secrets.items.map((it) => it.name)]}
        value={name}
        onChange={(name) => setSecret({ project, name })}
      />
      <ErrorNotice error={secrets.error} />
    </FormDialog>
  );
}

/** Warns if a cloud host has no credentials, or cannot reach its account with them. */
export function CloudNotice({ host }: Props) {
  if (host.cloud && !host.credentials)
    return (
      <Notice tone="warn" title="This host has no cloud credentials">
        It gets no new VMs, and its instances cannot be managed.
      </Notice>
    );
  if ((host.cloud && !host.cloud.error) || !host.credentials) return null;
  return (
    <Notice tone="warn" title="The cloud has not been reached with these credentials">
      {host.cloud?.error ?? "The cloud agent has not connected yet."}
    </Notice>
  );
}

/** Shows what a cloud host offers. Its usage charts would describe only the agent's machine. */
export function CloudSummary({ host }: Props) {
  const { cloud, credentials } = host;
  if (!cloud) return null;
  return (
    <div className="split">
      <div className="stack">
        <Section title="Instance types">
          <Table
            label="Instance types"
            rows={cloud.instance_types}
            rowKey={(it) => it.name}
            columns={[
              { header: "Name", cell: (it) => it.name },
              { header: "vCPUs", align: "end", cell: (it) => formatNumber(it.cpus) },
              { header: "Memory", align: "end", cell: (it) => formatBytes(it.memory) },
              { header: "Per hour", align: "end", cell: (it) => it.hourly },
            ]}
          />
        </Section>
        <Section title="Images">
          <Table
            label="Images"
            rows={Object.entries(cloud.images)}
            rowKey={([name]) => name}
            columns={[
              { header: "Name", cell: ([name]) => name },
              { header: "Cloud image", cell: ([, id]) => <code>{id}</code> },
            ]}
          />
        </Section>
      </div>
      <div className="stack">
        <AllocationCard host={host} />
        <Card title="Details">
          <Properties
            items={[
              ["Cloud", `${cloud.provider} in ${cloud.region}`],
              ["Capabilities", cloud.capabilities.join(", ")],
              ["Projects", cloud.projects.join(", ")],
              ["Disk price", `${cloud.disk_gib_hour} per GiB and hour`],
              [
                "Credentials",
                credentials && `Secret ${credentials.name} of project ${credentials.project}`,
              ],
              ["Agent version", host.agent_version],
              ["Joined", <Time key="joined" at={host.created_at} />],
              ["Labels", <Labels key="labels" labels={host.labels} />],
              ["ID", <code key="id">{host.id}</code>],
            ]}
          />
        </Card>
      </div>
    </div>
  );
}
