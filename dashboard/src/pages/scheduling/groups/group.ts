// Queries and texts that the pages for instance groups share.

import { useParams } from "react-router";
import { type Schema, useApi } from "~/api";
import { paths } from "~/lib/paths";

export type Group = Schema<"InstanceGroupView">;
export type GroupSpec = Schema<"InstanceGroupSpec">;

export const CRUMBS = [{ label: "Instance groups", to: paths.groups() }];

export const METRICS: Record<Schema<"ScalingMetric">, string> = {
  cpu: "% CPU",
  memory: "% memory",
  "network-receive": "Mbit/s received",
  "network-transmit": "Mbit/s sent",
};

export const paramsOf = ({ id, project }: { id: string; project: string }) => ({
  path: { "instance-group": id },
  query: { project },
});

/** Reads the group that the URL names, if it names one. */
export function useGroup() {
  const { project = "", group: name = "" } = useParams();
  const params = paramsOf({ id: name, project });
  const query = useApi("/api/v1/instance-groups/{instance-group}", params, { enabled: !!name });
  return { name, query };
}

export function autoscaleText({ autoscale }: GroupSpec) {
  if (!autoscale) return "Off";
  const { min, max, target, metric = "cpu" } = autoscale;
  return `${min} to ${max}, at ${target} ${METRICS[metric]}`;
}

export const disksText = (spec: GroupSpec) => (spec.delete_disks ? "deleted" : "kept as volumes");
