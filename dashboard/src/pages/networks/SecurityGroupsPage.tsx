// Security groups: the connections that VMs may accept and open.

import { BrickWall, Plus } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap, useList, useProject } from "~/api";
import * as bounds from "~/api/bounds";
import { ifUnchanged, useDialog } from "~/pages/access/shared";
import { useDraft } from "~/pages/alerts/draft";
import { Binding } from "~/pages/vm-form/binding";
import { DeviceList } from "~/pages/vm-form/DeviceFields";
import "~/pages/vm-form/vm-form.css";
import {
  Badge,
  Button,
  CheckboxField,
  EmptyState,
  FormDialog,
  LabelsField,
  NumberField,
  Page,
  ProjectField,
  SelectField,
  Table,
  TextField,
} from "~/ui";

type Group = Schema<"SecurityGroupView">;
type Rule = Schema<"SecurityRule">;

const PATH = "/api/v1/security-groups/{security-group}";
const PROTOCOLS: Rule["protocol"][] = ["tcp", "udp", "icmp", "any"];
const PEERS = [
  { value: "address", label: "By address" },
  { value: "label", label: "VMs by label" },
];
const LABELS_HINT = "Pairs of key=value; leave empty to select all VMs of the project";

const paramsOf = ({ id, project }: Group) => ({
  path: { "security-group": id },
  query: { project },
});
const hasPorts = (protocol: string) => protocol === "tcp" || protocol === "udp";
const describeSelector = (labels: Record<string, string>) =>
  Object.entries(labels)
    .map((pair) => pair.join("="))
    .join(",") || "all VMs";

function describeRules(rules: Rule[], preposition: string) {
  const describe = ({ protocol, port, end_port, cidr, selector }: Rule) => {
    const ports = [port, end_port].filter(Boolean).join("-");
    const peer = selector ? describeSelector(selector) : (cidr ?? "anywhere");
    return [protocol, ports, preposition, peer].filter(Boolean).join(" ");
  };
  return rules.map(describe).join("; ") || "none";
}

function RuleFields({ rule }: { rule: Binding<Rule> }) {
  const changeProtocol = (protocol: Rule["protocol"]) =>
    rule.update(hasPorts(protocol) ? { protocol } : { protocol, port: null, end_port: null });
  return (
    <div className="vm-form-fields">
      <SelectField
        label="Protocol"
        options={PROTOCOLS}
        {...rule.field<Rule["protocol"]>("protocol", "tcp")}
        onChange={changeProtocol}
      />
      {hasPorts(rule.value.protocol) && (
        <>
          <NumberField
            label="Port"
            {...bounds.SecurityRule.port}
            placeholder="All"
            {...rule.number("port")}
          />
          <NumberField
            label="Last port"
            {...bounds.SecurityRule.end_port}
            {...rule.number("end_port")}
          />
        </>
      )}
      <SelectField
        label="Peers"
        options={PEERS}
        value={rule.value.selector ? "label" : "address"}
        onChange={(kind) => rule.update({ cidr: null, selector: kind === "label" ? {} : null })}
      />
      {rule.value.selector ? (
        <LabelsField label="Peer labels" hint={LABELS_HINT} {...rule.field("selector", {})} />
      ) : (
        <TextField label="CIDR" placeholder="Any address" {...rule.text("cidr")} />
      )}
    </div>
  );
}

function GroupDialog({ old, onClose }: { old?: Group; onClose: () => void }) {
  const { current } = useProject();
  const [project, setProject] = useState(old?.project ?? current);
  const { body, nameField, setSpec } = useDraft(old, { selector: {} });
  const spec = new Binding(body.spec, "/spec", setSpec);
  const save = () =>
    old
      ? unwrap(api.PUT(PATH, { params: paramsOf(old), headers: ifUnchanged(old), body }))
      : unwrap(api.POST("/api/v1/security-groups", { params: { query: { project } }, body }));
  const rules = (key: "ingress" | "egress", noun: string) => (
    <DeviceList noun={noun} initial={{ protocol: "tcp" }} {...spec.field<Rule[]>(key, [])}>
      {(rule) => <RuleFields rule={rule} />}
    </DeviceList>
  );
  return (
    <FormDialog
      title={old ? `Edit security group ${old.name}` : "Create security group"}
      submitLabel="Save"
      needs={["write", "security-groups", project]}
      onSubmit={save}
      onClose={onClose}
    >
      {old?.warnings.map((warning) => (
        <p key={warning}>Warning: {warning}.</p>
      ))}
      <TextField {...nameField} />
      {!old && <ProjectField value={project} onChange={setProject} />}
      <LabelsField label="VM labels" hint={LABELS_HINT} {...spec.field("selector", {})} />
      {rules("ingress", "incoming rule")}
      <CheckboxField
        label="Restrict outgoing connections"
        value={Boolean(body.spec.egress)}
        onChange={(restricted) => spec.update({ egress: restricted ? [] : null })}
      />
      {body.spec.egress && rules("egress", "outgoing rule")}
    </FormDialog>
  );
}

/** Lists the security groups of the selected projects. */
export default function SecurityGroupsPage() {
  const groups = useList("/api/v1/security-groups", useProject().scope);
  const { dialog, open, close, removal } = useDialog();
  return (
    <Page
      title="Security groups"
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "security-groups"]}
          onClick={() => open(<GroupDialog onClose={close} />)}
        >
          Create security group
        </Button>
      }
    >
      <Table
        fill
        label="Security groups"
        list={groups}
        rowKey={(it) => it.id}
        columns={[
          { header: "Name", cell: (it) => it.name, sortBy: (it) => it.name },
          { header: "Project", secondary: true, cell: (it) => it.project },
          { header: "Selects", secondary: true, cell: (it) => describeSelector(it.spec.selector) },
          {
            header: "VMs",
            cell: (it) => (
              <>
                {it.vms}{" "}
                {it.warnings.length > 0 && (
                  <Badge tone="danger" title={it.warnings.join("; ")}>
                    incomplete
                  </Badge>
                )}
              </>
            ),
          },
          { header: "Incoming", cell: (it) => describeRules(it.spec.ingress ?? [], "from") },
          {
            header: "Outgoing",
            secondary: true,
            cell: (it) => (it.spec.egress ? describeRules(it.spec.egress, "to") : "not restricted"),
          },
        ]}
        actions={(group) => [
          {
            label: "Edit",
            needs: ["write", "security-groups", group.project],
            onSelect: () => open(<GroupDialog old={group} onClose={close} />),
          },
          removal({
            kind: "security group",
            name: group.name,
            needs: ["delete", "security-groups", group.project],
            consequence: "VMs without another security group then accept all connections.",
            run: () => unwrap(api.DELETE(PATH, { params: paramsOf(group) })),
          }),
        ]}
        empty={
          <EmptyState icon={BrickWall} title="No security groups">
            A security group limits the connections of the VMs with certain labels.
          </EmptyState>
        }
      />
      {dialog}
    </Page>
  );
}
