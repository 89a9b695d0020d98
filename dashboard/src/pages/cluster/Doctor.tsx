// The health checks of `novacron doctor`.

import { RefreshCw } from "lucide-react";
import { IDLE_POLL_MS, useApi } from "~/api";
import { Button, Card, Loaded, Notice, Properties, Section } from "~/ui";

/** Shows failures and warnings with their hints, then the checks that passed. */
export function Doctor() {
  const query = useApi(
    "/api/v1/cluster/doctor",
    { query: { consistency: "stale" } },
    { pollMs: IDLE_POLL_MS, live: ["cluster", "member", "host"] },
  );
  const graded = (grade: string) => query.data?.findings.filter((it) => it.grade === grade) ?? [];
  const problems = [...graded("fail"), ...graded("warn")];
  return (
    <Section
      title="Health checks"
      actions={
        <Button icon={RefreshCw} busy={query.isFetching} onClick={() => query.refetch()}>
          Check again
        </Button>
      }
    >
      <Loaded query={query}>
        {() => (
          <>
            {problems.length === 0 && <Notice tone="ok" title="All checks passed" />}
            {problems.map(({ check, grade, text, hint }) => (
              <Notice
                key={check + text}
                tone={grade === "fail" ? "danger" : "warn"}
                title={`${check}: ${text}`}
              >
                {hint}
              </Notice>
            ))}
            <Card title="Passed">
              <Properties items={graded("ok").map((it) => [it.check, it.text] as const)} />
            </Card>
          </>
        )}
      </Loaded>
    </Section>
  );
}
