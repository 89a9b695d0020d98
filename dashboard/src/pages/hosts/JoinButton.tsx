// Adds a host or a member through a command that contains a join token.

import { Plus } from "lucide-react";
import { useState } from "react";
import { api, type Schema, unwrap } from "~/api";
import * as bounds from "~/api/bounds";
import { formatDateTime, shellQuote } from "~/lib/format";
import { SiteField } from "~/pages/sites/SiteField";
import {
  Button,
  Command,
  Dialog,
  FormDialog,
  LabelsField,
  ListField,
  Notice,
  NumberField,
} from "~/ui";

type JoinRole = Schema<"JoinRole">;

const COMMANDS = {
  host: "sudo novacron-agent join --config /etc/novacron/agent.toml",
  member: "sudo runuser -u novacron -- novacron-controlplane join",
};
const SERVICES = { host: "novacron-agent", member: "novacron-controlplane" };

type JoinProps = { kind: JoinRole; host?: Schema<"HostView">; site?: string; onClose: () => void };

/** Creates a join command. With `host`, the machine takes that host's place. `site` is a preset. */
export function JoinDialog({ kind: role, host, site: preset = "", onClose }: JoinProps) {
  const title = host ? `Replace ${host.name}` : `Add ${role}`;
  const [uses, setUses] = useState(1);
  const [site, setSite] = useState(preset);
  const [labels, setLabels] = useState<Record<string, string>>({});
  const [projects, setProjects] = useState<string[]>([]);
  const [hours, setHours] = useState(1);
  const [created, setCreated] = useState<Schema<"TokenCreated">>();
  async function create() {
    if (host)
      await unwrap(
        api.POST("/api/v1/hosts/{host}/replace", { params: { path: { host: host.id } } }),
      );
    setCreated(
      await unwrap(
        api.POST("/api/v1/tokens", {
          body: {
            role,
            uses,
            host: host?.id,
            site: site || undefined,
            host_labels: labels,
            projects,
            ttl_ms: hours * 3_600_000,
          },
        }),
      ),
    );
  }
  if (!created) {
    return (
      <FormDialog
        title={title}
        submitLabel="Create join command"
        keepOpen
        onSubmit={create}
        onClose={onClose}
      >
        {host && (
          <p>
            Each VM whose disks the machine lacks starts from its newest replica or backup. Make
            sure that the old machine stays off.
          </p>
        )}
        {role === "host" && !host && (
          <SiteField name="/site" hint="Optional" value={site} onChange={setSite} />
        )}
        {role === "host" && !host && (
          <>
            <LabelsField name="/host_labels" value={labels} onChange={setLabels} />
            <ListField
              label="Projects"
              name="/projects"
              hint="Separated by commas; empty for all"
              value={projects}
              onChange={setProjects}
            />
          </>
        )}
        {role === "host" && !host && (
          <NumberField
            label="Number of hosts"
            name="/uses"
            required
            {...bounds.CreateToken.uses}
            value={uses}
            onChange={setUses}
          />
        )}
        <NumberField
          label="Valid for (hours)"
          name="/ttl_ms"
          required
          min={1}
          max={720}
          value={hours}
          onChange={setHours}
        />
      </FormDialog>
    );
  }
  return (
    <Dialog title={title} wide onClose={onClose} footer={<Button onClick={onClose}>Done</Button>}>
      <div className="stack">
        <p>
          Install and configure {SERVICES[role]} on the new {role}, then run there:
        </p>
        <Command
          text={`${COMMANDS[role]} ${shellQuote(created.text)} && sudo systemctl enable --now ${SERVICES[role]}`}
        />
        <Notice tone="warn" title="This command is shown only once">
          Keep it secret: its token lets a machine join until{" "}
          {formatDateTime(created.token.expires_at)}.
        </Notice>
      </div>
    </Dialog>
  );
}

/** A button that creates a join token and shows the command that uses it. */
export function JoinButton({ kind }: { kind: JoinRole }) {
  const [open, setOpen] = useState(false);
  return (
    <>
      <Button
        variant="primary"
        icon={Plus}
        needs={["write", "join-tokens"]}
        onClick={() => setOpen(true)}
      >
        Add {kind}
      </Button>
      {open && <JoinDialog kind={kind} onClose={() => setOpen(false)} />}
    </>
  );
}
