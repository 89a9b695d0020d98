// The wizard that creates an import batch.

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { useNavigate } from "react-router";
import { api, unwrap, useDenial, useList, useProject } from "~/api";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { Binding } from "~/pages/vm-form/binding";
import {
  Card,
  ErrorNotice,
  Form,
  Loaded,
  Notice,
  Page,
  ProjectField,
  Segmented,
  SelectField,
  TextField,
} from "~/ui";
import { MappingFields, networksOf, OptionFields, storagesOf } from "./BatchFields";
import { BatchNotes, type BatchSpec, CRUMBS, type SourceVm } from "./batch";
import { useSourceVms, VmChoice, VmOrder } from "./VmSelection";

const STEPS = ["VMs", "Networks and storage", "Options", "Review"];

/** Drops the settings whose fields are hidden. The API refuses a mapping that no VM uses. */
function finalSpec(spec: BatchSpec, vms: SourceVm[]): BatchSpec {
  const networks = Object.entries(spec.networks ?? {});
  const pools = Object.entries(spec.pools ?? {}).filter(([, pool]) => pool !== "");
  return {
    ...spec,
    networks: Object.fromEntries(networks.filter(([key]) => networksOf(vms).includes(key))),
    pools: Object.fromEntries(pools.filter(([key]) => storagesOf(vms).includes(key))),
    drivers: spec.convert ? spec.drivers : undefined,
  };
}

function Review({ project, name, spec }: { project: string; name: string; spec: BatchSpec }) {
  const navigate = useNavigate();
  const denial = useDenial(["write", "imports"]);
  const body = { name, spec };
  const send = (query: { project: string; dry_run?: boolean }, signal?: AbortSignal) =>
    unwrap(api.POST("/api/v1/import-batches", { params: { query }, body, signal }));
  const preview = useQuery({
    queryKey: ["import-dry-run", project, body],
    queryFn: ({ signal }) => send({ project, dry_run: true }, signal),
    refetchOnWindowFocus: false,
    gcTime: 0,
  });
  async function create() {
    await send({ project });
    await navigate(paths.importBatch({ project, name }));
  }
  const unchecked = preview.error ? "The batch did not pass the check" : "Checking the batch";
  return (
    <Form
      submitLabel="Create batch"
      needs={["write", "vms", project]}
      disabledReason={denial ?? (!preview.data && unchecked)}
      onSubmit={create}
      onCancel={() => navigate(paths.imports())}
    >
      <Card title="What changes for each VM">
        <Loaded query={preview}>{(batch) => <BatchNotes vms={batch.vms} />}</Loaded>
      </Card>
      {spec.cutover && (
        <Notice tone="warn" title="The cutover begins by itself">
          The VMs are shut down on the source as soon as all are ready.
        </Notice>
      )}
    </Form>
  );
}

/** Leads through the VMs, mappings and options of a batch. The URL can name its `source`. */
export default function BatchCreatePage() {
  const navigate = useNavigate();
  const [source, setSource] = useUrlState("source");
  const [project, setProject] = useState(useProject().current);
  const [name, setName] = useState("");
  const [step, setStep] = useState(0);
  const [draft, setDraft] = useState<BatchSpec>({ source, vms: [] });
  const spec = new Binding<BatchSpec>(draft, "/spec", setDraft);
  const sources = useList("/api/v1/import-sources", {}, { all: true });
  const list = useSourceVms(draft.source);
  const vms = list.items.filter((vm) => draft.vms.some((it) => it.from === vm.id));
  const selection = {
    list,
    value: draft.vms,
    onChange: (next: BatchSpec["vms"]) => spec.update({ vms: next }),
  };
  const steps = STEPS.map((label, index) => ({
    value: String(index),
    label: `${index + 1}. ${label}`,
    disabled: index > step,
  }));
  const hasNoSources = sources.total === 0;

  function changeSource(next: string) {
    setSource(next);
    spec.update({ source: next, vms: [], networks: {}, pools: {} });
  }

  function changeProject(next: string) {
    setProject(next);
    // The available networks and images depend on the project.
    spec.update({ networks: {}, drivers: undefined });
  }

  return (
    <Page title="Import VMs" crumbs={CRUMBS}>
      <div className="toolbar">
        <Segmented<string>
          label="Step"
          options={steps}
          value={String(step)}
          onChange={(value) => setStep(Number(value))}
        />
      </div>
      {step === STEPS.length - 1 ? (
        <Review project={project} name={name} spec={finalSpec(draft, vms)} />
      ) : (
        <Form
          submitLabel="Next"
          disabledReason={draft.vms.length === 0 && "Select at least one VM"}
          onSubmit={() => setStep(step + 1)}
          onCancel={() => navigate(paths.imports())}
        >
          {step === 0 && (
            <>
              <div className="grid">
                <TextField label="Name of the batch" required value={name} onChange={setName} />
                <ProjectField value={project} onChange={changeProject} />
                <SelectField<string>
                  label="Source"
                  required
                  hint={hasNoSources && "Add a source on the Imports page first"}
                  options={sources.items.map((it) => it.name)}
                  value={draft.source}
                  onChange={changeSource}
                />
              </div>
              <ErrorNotice error={sources.error} />
              {draft.source && <VmChoice {...selection} />}
              {draft.vms.length > 0 && <VmOrder {...selection} />}
            </>
          )}
          {step === 1 && <MappingFields spec={spec} project={project} vms={vms} />}
          {step === 2 && <OptionFields spec={spec} project={project} />}
        </Form>
      )}
    </Page>
  );
}
