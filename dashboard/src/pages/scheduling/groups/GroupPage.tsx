// One instance group.

import { Link } from "react-router";
import { type Schema, useApi } from "~/api";
import { formatBytes, MISSING } from "~/lib/format";
import { paths } from "~/lib/paths";
import {
  Button,
  Card,
  EmptyState,
  Loaded,
  Notice,
  Page,
  Properties,
  Section,
  Stat,
  StateBadge,
  Table,
  Time,
  type Tone,
} from "~/ui";
import { autoscaleText, CRUMBS, disksText, type Group, paramsOf, useGroup } from "./group";

const TONES: Record<Schema<"InstanceHealth">, Tone> = {
  starting: "info",
  healthy: "ok",
  unhealthy: "danger",
  unreachable: "warn",
  terminating: "neutral",
};

function Instances({ group }: { group: Group }) {
  const query = useApi("/api/v1/instance-groups/{instance-group}/instances", paramsOf(group));
  const { project } = group;
  return (
    <Loaded query={query}>
      {({ items }) => (
        <Table
          label="Instances"
          rows={items}
          rowKey={(it) => it.id}
          empty={<EmptyState title="No instances" />}
          columns={[
            {
              header: "Name",
              cell: ({ name }) => <Link to={paths.vm({ project, name })}>{name}</Link>,
            },
            { header: "State", cell: (it) => <StateBadge state={it.state} /> },
            {
              header: "Health",
              cell: (it) => <StateBadge state={it.health} tone={TONES[it.health]} />,
            },
            {
              header: "Template",
              secondary: true,
              cell: (it) => (it.updated ? "Current" : "Outdated"),
            },
            { header: "Host", secondary: true, cell: (it) => it.host ?? MISSING },
            { header: "Created", secondary: true, cell: (it) => <Time at={it.created_at} /> },
          ]}
        />
      )}
    </Loaded>
  );
}

function Summary({ group }: { group: Group }) {
  const { spec, last_scaling: scaling } = group;
  return (
    <>
      {group.problem && (
        <Notice tone="danger" title="The group is blocked">
          {group.problem}
        </Notice>
      )}
      <div className="grid-stats">
        <Stat label="Available" value={`${group.available} of ${group.desired_size}`} />
        <Stat label="On the current template" value={`${group.updated} of ${group.instances}`} />
        {scaling && (
          <Stat
            label="Last scaling"
            value={`${scaling.from} to ${scaling.to}`}
            detail={scaling.reason}
          >
            <Time at={scaling.at} />
          </Stat>
        )}
      </div>
      <Section title="Instances">
        <Instances group={group} />
      </Section>
      <Card title="Settings">
        <Properties
          items={[
            ["vCPUs per instance", spec.template.cpus],
            ["Memory per instance", formatBytes(spec.template.memory)],
            ["Autoscaling", autoscaleText(spec)],
            ["Spread", spec.spread?.topology ?? MISSING],
            ["Health check", spec.health?.command?.join(" ") || "The VM is running"],
            ["Disks of removed instances", disksText(spec)],
          ]}
        />
      </Card>
    </>
  );
}

/** Shows a group's settings and the health of its instances. */
export default function GroupPage() {
  const { name, query } = useGroup();
  return (
    <Page
      title={query.data?.name ?? name}
      crumbs={CRUMBS}
      actions={
        query.data && (
          <Button needs={["write", "vms", query.data.project]} to={paths.groupEdit(query.data)}>
            Edit group
          </Button>
        )
      }
    >
      <Loaded query={query}>{(group) => <Summary group={group} />}</Loaded>
    </Page>
  );
}
