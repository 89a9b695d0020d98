// Edits a VM's spec, and shows each change with the time at which it takes effect.

import { useState } from "react";
import { useNavigate, useParams } from "react-router";
import { api, type Schema, unwrap, useApi, useDenial } from "~/api";
import { sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Badge, Button, Card, Form, Loaded, Notice, Page, toast } from "~/ui";
import { Binding } from "./binding";
import { useDryRun } from "./dry-run";
import { applyEdits, type Edits, recordEdits } from "./edits";
import { SpecFields } from "./SpecFields";

type Spec = Schema<"VmSpec">;

function Effect({ effect, running }: { effect: Schema<"ChangeEffect">; running: boolean }) {
  if (effect === "now") return <Badge>immediate</Badge>;
  if (!running) return <Badge>at next start</Badge>;
  return effect === "live" ? (
    <Badge tone="ok">live</Badge>
  ) : (
    <Badge tone="warn">needs restart</Badge>
  );
}

function Changes({
  plan: { changes, warnings },
  running,
}: {
  plan: Schema<"UpdatePlan">;
  running: boolean;
}) {
  if (changes.length === 0) return <p className="muted">No changes yet</p>;
  return (
    <div className="stack">
      <ul className="stack" aria-label="Changes">
        {changes.map(({ field, from, to, effect }) => (
          <li key={field}>
            <div className="spread">
              <code>{field}</code>
              <Effect effect={effect} running={running} />
            </div>
            {from != null && (
              <del className="mono" data-tone="danger">
                − {from}
              </del>
            )}
            {to != null && (
              <ins className="mono" data-tone="ok">
                + {to}
              </ins>
            )}
          </li>
        ))}
      </ul>
      {warnings?.map((text) => (
        <Notice key={text} tone="warn">
          {sentenceCase(text)}
        </Notice>
      ))}
      {running && changes.some((it) => it.effect === "next-start") && (
        <Notice>Saving does not restart the VM. Restart it later to apply all changes.</Notice>
      )}
    </div>
  );
}

function EditForm({ vm }: { vm: Schema<"VmView"> }) {
  const navigate = useNavigate();
  const { project } = vm;
  const denial = useDenial(["write", "vms", project, vm.site]);
  const stored: Spec = { ...vm.spec, labels: vm.labels };
  const [edits, setEdits] = useState<Edits<Spec>>([]);
  const { draft, conflicts } = applyEdits(stored, edits);
  const spec = new Binding(draft, "", (next) => setEdits(recordEdits(stored, next, edits)));
  const path = { vm: vm.id };
  const unavailable = denial ?? (edits.length === 0 && "No changes yet");
  const plan = useDryRun(draft, [vm.id, vm.state, stored], !unavailable, async (signal) => {
    const params = { path, query: { project, dry_run: true } };
    return (await unwrap(
      api.PUT("/api/v1/vms/{vm}/spec", { params, body: draft, signal }),
    )) as Schema<"UpdatePlan">;
  });

  async function save() {
    const headers = { "If-Match": `"${vm.etag}"` };
    await unwrap(
      api.PUT("/api/v1/vms/{vm}/spec", {
        params: { path, query: { project } },
        headers,
        body: draft,
      }),
    );
    toast(`Saved ${vm.name}`);
    navigate(paths.vm(vm));
  }

  return (
    <Form
      submitLabel="Save changes"
      onSubmit={save}
      onCancel={() => navigate(paths.vm(vm))}
      disabledReason={
        unavailable ||
        (conflicts.length > 0 && "Resolve the conflict first") ||
        (plan.checking && "Checking the changes")
      }
    >
      <div className="split">
        <SpecFields spec={spec} project={project} vm={vm} />
        <div className="stack vm-form-preview">
          {conflicts.length > 0 && (
            <Notice tone="danger" title={`Someone else also changed ${conflicts.join(", ")}`}>
              <div className="row">
                <Button
                  small
                  onClick={() => setEdits(edits.filter((it) => !conflicts.includes(it.key)))}
                >
                  Use their values
                </Button>
                <Button small onClick={() => setEdits(recordEdits(stored, draft, []))}>
                  Keep my values
                </Button>
              </div>
            </Notice>
          )}
          <Card
            title="Changes"
            actions={
              edits.length > 0 && (
                <Button variant="ghost" small onClick={() => setEdits([])}>
                  Discard
                </Button>
              )
            }
          >
            {plan.active ? (
              <Loaded query={plan}>
                {(data) => (
                  <Changes
                    plan={data}
                    running={["running", "paused", "unknown"].includes(vm.state)}
                  />
                )}
              </Loaded>
            ) : (
              <p className="muted">
                {unavailable || "Fill in the required fields to see the changes."}
              </p>
            )}
          </Card>
        </div>
      </div>
    </Form>
  );
}

/** The page at `/vms/:project/:vm/edit`. */
export default function VmEditPage() {
  const { project = "", vm: name = "" } = useParams();
  const query = useApi("/api/v1/vms/{vm}", { path: { vm: name }, query: { project } });
  return (
    <Page
      title={`Edit ${name}`}
      crumbs={[
        { label: "VMs", to: paths.vms() },
        { label: name, to: paths.vm({ project, name }) },
      ]}
    >
      <Loaded query={query}>{(vm) => <EditForm key={vm.id} vm={vm} />}</Loaded>
    </Page>
  );
}
