// The list of schedules.

import { CalendarClock, Plus } from "lucide-react";
import { Link, useNavigate } from "react-router";
import { api, type Permission, unwrap, useList, useProject } from "~/api";
import { paths } from "~/lib/paths";
import { Button, EmptyState, type MenuItems, Page, Table } from "~/ui";
import { useDialog } from "../../access/shared";
import {
  ACTIONS,
  NextRun,
  POLL,
  paramsOf,
  RunBadge,
  type Schedule,
  successText,
  useScheduleActions,
} from "./schedule";

/** Lists the schedules of the selected projects. */
export default function ScheduleListPage() {
  const schedules = useList("/api/v1/schedules", useProject().scope, POLL);
  const navigate = useNavigate();
  const { dialog, removal } = useDialog();
  const { run, toggle } = useScheduleActions();
  function actions(it: Schedule): MenuItems {
    const needs: Permission = ["write", "schedules", it.project];
    return [
      { label: "Run now", needs, onSelect: () => run.mutate(it) },
      { label: it.spec.paused ? "Resume" : "Pause", needs, onSelect: () => toggle.mutate(it) },
      { label: "Edit", needs, onSelect: () => void navigate(paths.scheduleEdit(it)) },
      removal({
        kind: "schedule",
        name: it.name,
        needs: ["delete", "schedules", it.project],
        consequence: "Its history is deleted. Its backups and snapshots remain.",
        run: () => unwrap(api.DELETE("/api/v1/schedules/{schedule}", { params: paramsOf(it) })),
      }),
    ];
  }
  return (
    <Page
      title="Schedules"
      actions={
        <Button
          variant="primary"
          icon={Plus}
          needs={["write", "schedules"]}
          to={paths.scheduleCreate()}
        >
          Create schedule
        </Button>
      }
    >
      <Table
        fill
        label="Schedules"
        list={schedules}
        rowKey={(it) => it.id}
        actions={actions}
        empty={
          <EmptyState icon={CalendarClock} title="No schedules">
            A schedule backs up, snapshots, starts or stops VMs, even while their site is cut off.
          </EmptyState>
        }
        columns={[
          {
            header: "Name",
            cell: (it) => <Link to={paths.schedule(it)}>{it.name}</Link>,
            sortBy: (it) => it.name,
          },
          { header: "Project", secondary: true, cell: (it) => it.project },
          { header: "Action", secondary: true, cell: (it) => ACTIONS[it.spec.action.kind].label },
          { header: "Times", secondary: true, cell: (it) => <code>{it.spec.cron}</code> },
          { header: "Last run", cell: (it) => <RunBadge state={it.last_state} /> },
          { header: "Success rate", secondary: true, cell: successText },
          { header: "Next run", cell: (it) => <NextRun schedule={it} /> },
        ]}
      />
      {dialog}
    </Page>
  );
}
