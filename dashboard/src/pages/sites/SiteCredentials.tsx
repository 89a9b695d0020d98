// The credentials for the page that a site's hosts serve.

import { Plus } from "lucide-react";
import { useState } from "react";
import { api, unwrap, useList } from "~/api";
import { MISSING } from "~/lib/format";
import { useDialog, ValueDialog } from "~/pages/access/shared";
import { Button, EmptyState, FormDialog, Section, Table, TextField, Time } from "~/ui";

const PATH = "/api/v1/site-credentials";

function CreateDialog({ site, onClose }: { site: string; onClose: () => void }) {
  const [name, setName] = useState("");
  const [secret, setSecret] = useState<string>();
  async function submit() {
    const created = await unwrap(api.POST(PATH, { body: { name, spec: { site } } }));
    if ("token" in created) setSecret(created.token);
  }
  if (secret)
    return (
      <ValueDialog
        title="New site credential"
        note="Keep the secret on site, for example in the safe. It is not shown again."
        value={secret}
        onClose={onClose}
      />
    );
  return (
    <FormDialog
      keepOpen
      title="Create site credential"
      submitLabel="Create"
      onSubmit={submit}
      onClose={onClose}
    >
      <p>It controls every VM of the site {site}, in all projects, and does not expire.</p>
      <TextField
        label="Name"
        name="/name"
        hint="Unique in the cluster. It appears in the audit log."
        required
        value={name}
        onChange={setName}
      />
    </FormDialog>
  );
}

/** Lists, creates and revokes the credentials of `site`. */
export function SiteCredentials({ site }: { site: string }) {
  const all = useList(PATH, {}, { all: true });
  const items = all.items.filter((it) => it.spec.site === site);
  const isPending = all.isPending || (all.hasMore && !all.error);
  const { dialog, open, close, removal } = useDialog();
  return (
    <Section
      title="Site credentials"
      description="With one, people on site use the page of a host while the uplink is down."
      actions={
        <Button
          icon={Plus}
          needs={["write", "join-tokens"]}
          onClick={() => open(<CreateDialog site={site} onClose={close} />)}
        >
          Create credential
        </Button>
      }
    >
      <Table
        label="Site credentials"
        list={{ ...all, items, isPending, total: items.length, hasMore: false }}
        rowKey={(it) => it.id}
        empty={<EmptyState title="No credentials">Create one while the uplink is up.</EmptyState>}
        actions={({ id, name }) => [
          removal({
            verb: "Revoke",
            kind: "site credential",
            name,
            needs: ["delete", "join-tokens"],
            consequence: "A host that is cut off accepts it until it reconnects.",
            run: () =>
              unwrap(
                api.DELETE("/api/v1/site-credentials/{site-credential}", {
                  params: { path: { "site-credential": id } },
                }),
              ),
          }),
        ]}
        columns={[
          { header: "Name", cell: (it) => it.name },
          { header: "Created by", secondary: true, cell: (it) => it.owner ?? MISSING },
          { header: "Created", secondary: true, cell: (it) => <Time at={it.created_at} /> },
        ]}
      />
      {dialog}
    </Section>
  );
}
