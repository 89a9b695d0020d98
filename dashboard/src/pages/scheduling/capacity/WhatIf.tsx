// Simulates a failure or new VMs, and shows the result.

import { useState } from "react";
import { api, type Schema, unwrap, useProject } from "~/api";
import * as bounds from "~/api/bounds";
import { plural } from "~/lib/format";
import { Card, Form, Notice, NumberField, Table, TextField } from "~/ui";
import { AffectedVms } from "./AffectedVms";

const DOMAINS = ["host", "rack", "site"] as const;

function Failure({ failed_hosts, restarted, blocked, without_ha, vms }: Schema<"FailureImpact">) {
  return (
    <>
      <Notice
        tone={blocked + without_ha ? "warn" : "ok"}
        title={`Without ${plural(failed_hosts, "host")}, ${plural(restarted, "VM")} would restart`}
      >
        {plural(blocked, "HA VM")} and {plural(without_ha, "other VM")} would stay down.
      </Notice>
      <AffectedVms label="Affected VMs" vms={vms} />
    </>
  );
}

function Addition({ requested, placed, hosts, reason, cost }: Schema<"AdditionImpact">) {
  return (
    <>
      <Notice
        tone={reason ? "warn" : "ok"}
        title={`${placed} of ${plural(requested, "VM")} would fit`}
      >
        {reason && <p>The next would not: {reason}</p>}
        {cost && `Estimated cost: ${cost.hourly} per hour, ${cost.monthly} per month`}
      </Notice>
      {placed > 0 && (
        <Table
          label="Hosts of the new VMs"
          rows={hosts}
          rowKey={(it) => it.host}
          columns={[
            { header: "Host", cell: (it) => it.host },
            { header: "New VMs", align: "end", cell: (it) => it.vms },
          ]}
        />
      )}
    </>
  );
}

/** The added VMs take their spec from a VM of the current project. */
export function WhatIf() {
  const query = { project: useProject().current };
  const [failed, setFailed] = useState<{ host?: string; rack?: string; site?: string }>({});
  const [like, setLike] = useState("");
  const [count, setCount] = useState(10);
  const [report, setReport] = useState<Schema<"WhatIfReport">>();
  async function simulate() {
    setReport(undefined);
    const params = { query, path: { vm: like } };
    const vm = like ? await unwrap(api.GET("/api/v1/vms/{vm}", { params })) : undefined;
    const body = { ...failed, add: vm && { count, spec: vm.spec } };
    setReport(await unwrap(api.POST("/api/v1/what-if", { params: { query }, body })));
  }
  const isEmpty = !like && !DOMAINS.some((it) => failed[it]);
  return (
    <>
      <Card title="What if" description="Runs the scheduler on a copy of the cluster state.">
        <Form
          submitLabel="Simulate"
          onSubmit={simulate}
          disabledReason={isEmpty && "Name a host, rack, site or VM"}
        >
          <div className="grid">
            {DOMAINS.map((it) => (
              <TextField
                key={it}
                label={`Failed ${it}`}
                name={`/${it}`}
                value={failed[it] ?? ""}
                onChange={(name) => setFailed({ ...failed, [it]: name.trim() || undefined })}
              />
            ))}
          </div>
          <div className="grid">
            <TextField
              label="Add VMs like"
              name="/add/spec"
              hint={`The name of a VM in project ${query.project}`}
              value={like}
              onChange={setLike}
            />
            <NumberField
              label="Number of VMs"
              name="/add/count"
              required
              disabled={!like}
              {...bounds.WhatIfAddition.count}
              value={count}
              onChange={setCount}
            />
          </div>
        </Form>
      </Card>
      {report?.failure && <Failure {...report.failure} />}
      {report?.addition && <Addition {...report.addition} />}
    </>
  );
}
