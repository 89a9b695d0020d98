// Creates or edits a schedule.

import { useState } from "react";
import { useNavigate } from "react-router";
import { api, unwrap, useProject } from "~/api";
import { paths } from "~/lib/paths";
import { Card, Form, Loaded, Page, ProjectField, SelectField, TextField } from "~/ui";
import { Binding } from "../../vm-form/binding";
import { ActionFields, PolicyFields, TimeFields } from "./ScheduleFields";
import {
  ACTIONS,
  type ActionKind,
  CRUMBS,
  type Schedule,
  type Settings,
  saveSchedule,
  useSchedule,
} from "./schedule";

const NEW_SETTINGS: Settings = {
  cron: "0 2 * * *",
  time_zone: Intl.DateTimeFormat().resolvedOptions().timeZone,
  action: { kind: "backup" },
  selector: {},
};

function ScheduleForm({ schedule }: { schedule?: Schedule }) {
  const navigate = useNavigate();
  const { current } = useProject();
  const [original] = useState(schedule);
  const [project, setProject] = useState(schedule?.project ?? current);
  const [name, setName] = useState(schedule?.name ?? "");
  const [draft, setDraft] = useState(schedule?.spec ?? NEW_SETTINGS);
  const spec = new Binding(draft, "/spec", setDraft);

  function changeAction(kind: ActionKind) {
    const selector = ACTIONS[kind].vms ? (draft.selector ?? {}) : null;
    spec.update({ action: { kind } as Settings["action"], selector });
  }

  async function save() {
    if (original) {
      await saveSchedule(original, draft);
    } else {
      const body = { name, spec: draft };
      await unwrap(api.POST("/api/v1/schedules", { params: { query: { project } }, body }));
    }
    navigate(paths.schedule({ project, name }));
  }

  return (
    <Form
      submitLabel={schedule ? "Save" : "Create schedule"}
      needs={["write", "schedules", project]}
      onSubmit={save}
      onCancel={() => navigate(schedule ? paths.schedule(schedule) : paths.schedules())}
    >
      <div className="split">
        <div className="stack">
          <Card title={schedule ? ACTIONS[draft.action.kind].label : "General"}>
            <div className="stack">
              {!schedule && (
                <>
                  <TextField label="Name" name="/name" required value={name} onChange={setName} />
                  <ProjectField value={project} onChange={setProject} />
                  <SelectField
                    label="Action"
                    name="/spec/action/kind"
                    value={draft.action.kind}
                    onChange={(kind) => changeAction(kind as ActionKind)}
                    options={Object.entries(ACTIONS).map(([value, { label }]) => ({
                      value,
                      label,
                    }))}
                  />
                </>
              )}
              <ActionFields spec={spec} />
            </div>
          </Card>
          <TimeFields spec={spec} />
        </div>
        <PolicyFields spec={spec} />
      </div>
    </Form>
  );
}

/** Edits the schedule that the URL names, or else creates one. */
export default function ScheduleFormPage() {
  const { name, query } = useSchedule();
  return (
    <Page title={name ? `Edit ${name}` : "Create schedule"} crumbs={CRUMBS}>
      {name ? (
        <Loaded query={query}>{(it) => <ScheduleForm key={it.id} schedule={it} />}</Loaded>
      ) : (
        <ScheduleForm />
      )}
    </Page>
  );
}
