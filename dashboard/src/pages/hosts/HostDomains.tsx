// The libvirt domains on a host that the cluster does not manage, and their adoption.

import { useState } from "react";
import { api, type Schema, unwrap, useApi, useProject } from "~/api";
import { formatBytes } from "~/lib/format";
import {
  CheckboxField,
  EmptyState,
  FormDialog,
  Loaded,
  ProjectField,
  StateBadge,
  Table,
  TextField,
} from "~/ui";
import type { HostDialogProps } from "./dialogs";

type Domain = Schema<"DomainView">;

function AdoptDialog({ host, domain, onClose }: HostDialogProps & { domain: Domain }) {
  const [project, setProject] = useState(useProject().current);
  const [name, setName] = useState(domain.name);
  const [force, setForce] = useState(false);
  const adopt = () =>
    unwrap(
      api.POST("/api/v1/hosts/{host}/domains/{domain}/adopt", {
        params: { path: { host: host.id, domain: domain.id }, query: { project } },
        body: { name, force },
      }),
    );
  return (
    <FormDialog
      title={`Adopt ${domain.name}`}
      submitLabel="Adopt"
      onSubmit={adopt}
      onClose={onClose}
    >
      <p>The domain becomes a VM of this cluster. A running guest keeps running.</p>
      <TextField label="VM name" name="/name" required value={name} onChange={setName} />
      <ProjectField value={project} onChange={setProject} />
      {domain.dropped.length > 0 && (
        <CheckboxField
          label="Drop unsupported settings at the next start"
          hint={domain.dropped.join("; ")}
          required
          value={force}
          onChange={setForce}
        />
      )}
    </FormDialog>
  );
}

/** Lists the domains that the host's agent reports. */
export function HostDomains({ host }: { host: Schema<"HostView"> }) {
  const enabled = host.connectivity === "connected";
  const query = useApi("/api/v1/hosts/{host}/domains", { path: { host: host.id } }, { enabled });
  const [adopting, setAdopting] = useState<Domain>();
  if (!enabled) return <EmptyState title="Only a connected host can list its domains" />;
  return (
    <>
      <Loaded query={query}>
        {(domains) => (
          <Table
            label="Unmanaged domains"
            rows={domains}
            rowKey={(it) => it.id}
            empty={
              <EmptyState title="No unmanaged domains">
                Domains created directly in libvirt appear here, so that you can adopt them.
              </EmptyState>
            }
            actions={(it) => [
              {
                label: "Adopt",
                needs: ["write", "adoption"],
                disabledReason: it.blockers.join("; "),
                onSelect: () => setAdopting(it),
              },
            ]}
            columns={[
              { header: "Name", cell: (it) => it.name },
              { header: "State", cell: (it) => <StateBadge state={it.state} /> },
              { header: "vCPUs", align: "end", secondary: true, cell: (it) => it.cpus },
              {
                header: "Memory",
                align: "end",
                secondary: true,
                cell: (it) => formatBytes(it.memory),
              },
            ]}
          />
        )}
      </Loaded>
      {adopting && (
        <AdoptDialog host={host} domain={adopting} onClose={() => setAdopting(undefined)} />
      )}
    </>
  );
}
