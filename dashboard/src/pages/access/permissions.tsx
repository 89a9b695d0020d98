// Shows and edits sets of permissions.

import type { Schema } from "~/api";
import { Properties } from "~/ui";
import "./permissions.css";

type Rules = Schema<"PermissionRule">[];
type Kind = Schema<"AccessKind">;

const VERBS = ["read", "write", "delete", "connect", "reveal"] as const;

/** Returns the kinds that the rules mention, sorted. */
export const kindsOf = (rules: Rules) => [...new Set(rules.flatMap((rule) => rule.kinds))].sort();

const verbsOf = (rules: Rules, kind: Kind) =>
  VERBS.filter((verb) =>
    rules.some((rule) => rule.kinds.includes(kind) && rule.verbs.includes(verb)),
  );

/** Lists the allowed verbs for each kind. */
export function PermissionList({ rules }: { rules: Rules }) {
  if (rules.length === 0) return <p className="muted">No permissions</p>;
  return (
    <Properties items={kindsOf(rules).map((kind) => [kind, verbsOf(rules, kind).join(", ")])} />
  );
}

/** A checkbox for each permission in `available`. */
export function PermissionGrid({
  available,
  rules,
  onChange,
}: {
  available: Rules;
  rules: Rules;
  onChange: (rules: Rules) => void;
}) {
  const kinds = kindsOf(available);
  function toggle(changedVerb: Schema<"Verb">, changedKind: Kind) {
    const byVerb = VERBS.map((verb) => ({
      verbs: [verb],
      kinds: kinds.filter(
        (kind) =>
          verbsOf(rules, kind).includes(verb) !== (verb === changedVerb && kind === changedKind),
      ),
    }));
    onChange(byVerb.filter((rule) => rule.kinds.length > 0));
  }
  return (
    <table className="permission-grid" aria-label="Permissions">
      <thead>
        <tr>
          <th scope="col">Kind</th>
          {VERBS.map((verb) => (
            <th key={verb} scope="col">
              {verb}
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {kinds.map((kind) => (
          <tr key={kind}>
            <th scope="row">{kind}</th>
            {VERBS.map((verb) => (
              <td key={verb}>
                {verbsOf(available, kind).includes(verb) && (
                  <input
                    type="checkbox"
                    aria-label={`${verb} ${kind}`}
                    checked={verbsOf(rules, kind).includes(verb)}
                    onChange={() => toggle(verb, kind)}
                  />
                )}
              </td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}
