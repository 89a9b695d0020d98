// The summary of a cloud host.

import type { Schema } from "~/api";
import { formatBytes, formatNumber } from "~/lib/format";
import { Card, Labels, Notice, Properties, Section, Table, Time } from "~/ui";
import { AllocationCard } from "./resources";

type Props = { host: Schema<"HostView"> };

/** Explains why a host with credentials does not appear as a cloud host yet. */
export function CloudNotice({ host }: Props) {
  if (host.cloud || !host.credentials) return null;
  return (
    <Notice tone="warn" title="The cloud has not been reached with these credentials">
      The log of the cloud agent gives the reason.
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
