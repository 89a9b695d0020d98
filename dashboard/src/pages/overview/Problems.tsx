// The conditions that need an operator's attention.

import { useState } from "react";
import { Link } from "react-router";
import type { Schema } from "~/api";
import { plural } from "~/lib/format";
import { paths } from "~/lib/paths";
import { Button, Card, StateBadge } from "~/ui";

type Problem = Schema<"OverviewProblem">;

const COLLAPSED_COUNT = 4;

function problemPath({ kind, name, project }: Problem): string {
  const object = { name, project: project ?? "default" };
  const links: Record<Problem["kind"], string> = {
    cluster: paths.cluster(),
    member: paths.cluster(),
    host: paths.host(name),
    alert: paths.alerts(),
    vm: paths.vm(object),
    "instance-group": paths.group(object),
    "recovery-plan": paths.federation("recovery"),
    network: paths.network(name),
    pool: paths.pools(),
    image: paths.images(),
    schedule: paths.schedule(object),
    repository: paths.backups("repositories"),
    backup: paths.backup(object),
    blueprint: paths.blueprint(name),
    "git-source": paths.blueprints(),
  };
  return links[kind];
}

/** Lists the most severe of `total` problems, each with a link to its subject. */
export function Problems({ problems, total }: { problems: Problem[]; total: number }) {
  const [expanded, setExpanded] = useState(false);
  if (total === 0) return null;
  const more = problems.length - COLLAPSED_COUNT;
  return (
    <Card
      title={plural(total, "problem")}
      actions={
        more > 0 && (
          <Button small onClick={() => setExpanded(!expanded)}>
            {expanded ? "Show fewer" : `Show ${more} more`}
          </Button>
        )
      }
    >
      <ul className="overview-list">
        {problems.slice(0, expanded ? undefined : COLLAPSED_COUNT).map((problem) => (
          <li key={JSON.stringify(problem)}>
            <StateBadge state={problem.severity} />
            <Link className="truncate" to={problemPath(problem)}>
              {problem.name}
            </Link>
            <p title={problem.hint ?? undefined}>{problem.message}</p>
          </li>
        ))}
      </ul>
    </Card>
  );
}
