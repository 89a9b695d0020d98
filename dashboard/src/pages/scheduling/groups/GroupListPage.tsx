// The list of instance groups.

import { Boxes, Plus } from "lucide-react";
import { Link, useNavigate } from "react-router";
import { api, unwrap, useList, useProject } from "~/api";
import { paths } from "~/lib/paths";
import { Button, EmptyState, type MenuItems, Page, StateBadge, Table } from "~/ui";
import { useDialog } from "../../access/shared";
import { autoscaleText, disksText, type Group, paramsOf } from "./group";

function GroupState({ group }: { group: Group }) {
  if (group.problem) return <StateBadge state="blocked" tone="danger" title={group.problem} />;
  if (group.updated < group.instances) return <StateBadge state="updating" tone="info" />;
  return <StateBadge state={group.available < group.desired_size ? "degraded" : "healthy"} />;
}

/** Lists the instance groups of the selected projects. */
export default function GroupListPage() {
  const groups = useList("/api/v1/instance-groups", useProject().scope);
  const navigate = useNavigate();
  const { dialog, removal } = useDialog();
  const actions = (group: Group): MenuItems => [
    {
      label: "Edit",
      needs: ["write", "vms", group.project],
      onSelect: () => void navigate(paths.groupEdit(group)),
    },
    removal({
      kind: "instance group",
      name: group.name,
      typed: true,
      needs: ["delete", "vms", group.project],
      consequence: `Its instances are deleted, and their disks are ${disksText(group.spec)}.`,
      run: () =>
        unwrap(api.DELETE("/api/v1/instance-groups/{instance-group}", { params: paramsOf(group) })),
    }),
  ];
  return (
    <Page
      title="Instance groups"
      actions={
        <Button variant="primary" icon={Plus} needs={["write", "vms"]} to={paths.groupCreate()}>
          Create group
        </Button>
      }
    >
      <Table
        fill
        label="Instance groups"
        list={groups}
        rowKey={(it) => it.id}
        actions={actions}
        empty={
          <EmptyState icon={Boxes} title="No instance groups">
            A group runs identical VMs, replaces those that fail, and can scale with their load.
          </EmptyState>
        }
        columns={[
          {
            header: "Name",
            cell: (it) => <Link to={paths.group(it)}>{it.name}</Link>,
            sortBy: (it) => it.name,
          },
          { header: "Project", secondary: true, cell: (it) => it.project },
          { header: "State", cell: (it) => <GroupState group={it} /> },
          { header: "Available", cell: (it) => `${it.available} of ${it.desired_size}` },
          { header: "Autoscaling", secondary: true, cell: (it) => autoscaleText(it.spec) },
        ]}
      />
      {dialog}
    </Page>
  );
}
