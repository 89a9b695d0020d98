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
  if (kind === "vm" && project) return paths.vm({ name, project });
  if (kind === "host") return paths.host(name);
  return kind === "alert" ? paths.alerts() : paths.cluster();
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
            <p>{problem.message}</p>
          </li>
        ))}
      </ul>
    </Card>
  );
}
