// The objects that refer to another one.

import { type Schema, useApi } from "~/api";

const PATHS = {
  image: "/api/v1/images/{image}/used-by",
  network: "/api/v1/networks/{network}/used-by",
  pool: "/api/v1/pools/{pool}/used-by",
  repository: "/api/v1/repositories/{repository}/used-by",
  secret: "/api/v1/secrets/{secret}/used-by",
  "scheduling-policy": "/api/v1/scheduling-policies/{scheduling-policy}/used-by",
} as const;
const LISTED_MAX = 8;

type Props = { kind: keyof typeof PATHS; id: string; project?: string };

/** Lists the objects that keep one from being deleted. Renders nothing if there are none. */
export function UsedBy({ kind, id, project }: Props) {
  // The routes differ only in the name of their parameter.
  const params = { path: { [kind]: id }, query: { project } } as never;
  const usedBy: Schema<"UsedBy"> | undefined = useApi(PATHS[kind], params).data;
  const users = usedBy?.items.filter((user) => user.blocks_deletion) ?? [];
  const more = Math.max(users.length - LISTED_MAX, 0) + (usedBy?.omitted ?? 0);
  if (users.length + more === 0) return null;
  return (
    <>
      <p>It cannot be deleted while these use it:</p>
      <ul aria-label="Used by">
        {users.slice(0, LISTED_MAX).map((user) => (
          <li key={`${user.kind}/${user.project}/${user.name}`}>
            {user.kind} {user.project ? `${user.project}/${user.name}` : user.name}
          </li>
        ))}
        {more > 0 && <li>{more} more</li>}
      </ul>
    </>
  );
}
