// One blueprint: its rollout, and what each site runs.

import { Link, useNavigate, useParams } from "react-router";
import { api, type Schema, unwrap, useApi, withRefreshPaused } from "~/api";
import { MISSING, plural, sentenceCase } from "~/lib/format";
import { paths } from "~/lib/paths";
import { useUrlState } from "~/lib/url-state";
import { useDialog } from "~/pages/access/shared";
import {
  Button,
  Card,
  ConfirmDialog,
  EmptyState,
  Labels,
  Loaded,
  type MenuItem,
  Notice,
  Page,
  Properties,
  SearchInput,
  Section,
  Select,
  Stat,
  StateBadge,
  Table,
  Time,
} from "~/ui";
import { BlueprintDialog } from "./BlueprintDialog";
import {
  BLUEPRINT_PATH,
  type Blueprint,
  Commit,
  POLLING,
  paramsOf,
  progressText,
  RolloutBadge,
  SITE_TONES,
} from "./blueprint";

type Dialogs = ReturnType<typeof useDialog>;

/** The requests that suit the state of a rollout, each with its label and effect. */
function requestsFor({ rollout, sites }: Blueprint) {
  const { phase, fallback_revision: fallback } = rollout;
  const all: [boolean, string, Schema<"RolloutAction">, string][] = [
    [phase === "running", "Pause", { action: "pause" }, "No further site begins the change."],
    [phase === "paused", "Resume", { action: "resume" }, "The rollout goes on."],
    [
      phase === "halted" || "failed" in sites,
      "Retry",
      { action: "retry" },
      "The failed sites try the latest revision again.",
    ],
    [
      "awaiting-window" in sites,
      "Expedite",
      { action: "expedite", seconds: 7_200 },
      "For two hours, guests may restart outside their sites' maintenance windows.",
    ],
    [
      phase !== "halted" && Boolean(fallback),
      "Roll back",
      { action: "roll-back" },
      `The sites return to revision ${fallback} in their maintenance windows.`,
    ],
  ];
  return all.filter(([applies]) => applies);
}

function Sites({ blueprint, dialogs }: { blueprint: Blueprint; dialogs: Dialogs }) {
  const params = paramsOf(blueprint);
  const query = useApi("/api/v1/blueprints/{blueprint}/sites", params, POLLING);
  const [search, setSearch] = useUrlState("q");
  const [state, setState] = useUrlState("state");
  const states = Object.keys(SITE_TONES).map((value) => ({
    value,
    label: `${sentenceCase(value)} (${blueprint.sites[value] ?? 0})`,
  }));
  const prune = (resources: Schema<"ResourceName">[]) =>
    dialogs.removal({
      verb: "Prune",
      kind: "blueprint",
      name: blueprint.name,
      typed: true,
      consequence: `This deletes ${resources.map((it) => `${it.kind} ${it.name}`).join(", ")}. The disks of VMs are kept as volumes.`,
      run: () =>
        unwrap(api.POST("/api/v1/blueprints/{blueprint}/prune", { params, body: { resources } })),
    });
  return (
    <Loaded query={query}>
      {({ items, orphans }) => (
        <>
          {orphans.length > 0 && (
            <Notice
              tone="warn"
              title={`The blueprint no longer describes ${plural(orphans.length, "resource")}`}
              action={
                <Button needs={["write", "blueprints"]} onClick={prune(orphans).onSelect}>
                  Prune
                </Button>
              }
            >
              They stay as they are until you prune them.
            </Notice>
          )}
          <div className="toolbar">
            <SearchInput
              label="Search sites"
              placeholder="Name"
              value={search}
              onChange={setSearch}
            />
            <Select
              label="State"
              value={state}
              onChange={setState}
              options={[{ value: "", label: "All states" }, ...states]}
            />
          </div>
          <Table
            label="Sites"
            rows={items.filter((it) => it.site.includes(search) && (!state || it.state === state))}
            rowKey={(it) => it.site}
            empty={
              <EmptyState
                title={items.length > 0 ? "No sites match" : "The selector matches no site"}
              />
            }
            columns={[
              {
                header: "Site",
                width: 180,
                cell: (it) => <Link to={paths.site(it.site)}>{it.site}</Link>,
              },
              {
                header: "State",
                width: 170,
                cell: (it) => <StateBadge state={it.state} tone={SITE_TONES[it.state]} />,
              },
              {
                header: "Revision",
                width: 90,
                secondary: true,
                cell: (it) => it.revision ?? MISSING,
              },
              {
                header: "Commit",
                width: 140,
                secondary: true,
                cell: (it) => <Commit hash={it.commit} />,
              },
              {
                header: "Detail",
                cell: (it) => {
                  const text = it.detail ?? it.drift.join("; ");
                  return text ? <span title={text}>{text}</span> : MISSING;
                },
              },
            ]}
          />
        </>
      )}
    </Loaded>
  );
}

function Summary({ blueprint, dialogs }: { blueprint: Blueprint; dialogs: Dialogs }) {
  const { spec, rollout } = blueprint;
  const variables = Object.entries(spec.variables ?? {}).map((pair) => pair.join("="));
  return (
    <>
      {rollout.reason && (
        <Notice tone="danger" title="The rollout has halted">
          {rollout.reason}
        </Notice>
      )}
      {rollout.expedited_until && (
        <Notice tone="warn" title="Maintenance windows are ignored">
          This ends <Time at={rollout.expedited_until} />.
        </Notice>
      )}
      <div className="grid-stats">
        <Stat label="Current sites" value={progressText(blueprint)} />
        <Stat label="Revision" value={String(rollout.revision)}>
          <Time at={rollout.started_at} />
        </Stat>
        {rollout.phase !== "done" && <Stat label="Wave" value={String(rollout.wave)} />}
      </div>
      <Section title="Sites">
        <Sites blueprint={blueprint} dialogs={dialogs} />
      </Section>
      <Card title="Settings">
        <Properties
          items={[
            ["Selector", <Labels key="selector" labels={spec.selector ?? {}} />],
            ["Project", spec.project],
            ["Acts as", spec.user],
            ["Templates", Object.keys(spec.files ?? {}).join(", ")],
            ["Variables", variables.join(", ") || MISSING],
            ["Commit", <Commit key="commit" hash={spec.commit} />],
            ["Waves", spec.rollout?.waves?.map((it) => `${it} %`).join(", ")],
            ["Changes by hand", spec.drift === "correct" ? "Are undone" : "Are reported"],
          ]}
        />
      </Card>
    </>
  );
}

/** Shows a blueprint's rollout and sites, with the requests that steer it. */
export default function BlueprintPage() {
  const { blueprint: name = "" } = useParams();
  const query = useApi(BLUEPRINT_PATH, { path: { blueprint: name } }, POLLING);
  const dialogs = useDialog();
  const { open, close, removal } = dialogs;
  const navigate = useNavigate();
  function actions(blueprint: Blueprint): MenuItem[] {
    const params = paramsOf(blueprint);
    const steering = requestsFor(blueprint).map(([, label, body, effect]): MenuItem => {
      const send = () =>
        unwrap(api.POST("/api/v1/blueprints/{blueprint}/rollout", { params, body }));
      const ask = (
        <ConfirmDialog
          key={label}
          title={`${label} the rollout`}
          confirmLabel={label}
          danger={false}
          onConfirm={send}
          onClose={close}
        >
          {effect}
        </ConfirmDialog>
      );
      return { label, needs: ["write", "blueprints"], onSelect: () => open(ask) };
    });
    async function remove() {
      await unwrap(api.DELETE(BLUEPRINT_PATH, { params }));
      await navigate(paths.blueprints(), { replace: true });
    }
    return [
      ...steering,
      {
        label: "Edit",
        needs: ["write", "blueprints"],
        onSelect: () => open(<BlueprintDialog old={blueprint} onClose={close} />),
      },
      removal({
        kind: "blueprint",
        name: blueprint.name,
        needs: ["delete", "blueprints"],
        consequence: "Its VMs and other resources stay as they are.",
        run: () => withRefreshPaused(remove),
      }),
    ];
  }
  const { data } = query;
  return (
    <Page
      title={data?.name ?? name}
      crumbs={[{ label: "Blueprints", to: paths.blueprints() }]}
      badge={data && <RolloutBadge {...data} />}
      description={data?.spec.description}
      actions={
        data &&
        actions(data).map(({ label, needs, onSelect }) => (
          <Button key={label} needs={needs} onClick={onSelect}>
            {label}
          </Button>
        ))
      }
    >
      <Loaded query={query}>
        {(blueprint) => <Summary blueprint={blueprint} dialogs={dialogs} />}
      </Loaded>
      {dialogs.dialog}
    </Page>
  );
}
