// Schemas, whose named types expand on demand.

import { Children, createContext, type ReactNode, useContext, useState } from "react";
import { type ApiDocument, type JsonSchema, refName } from "./document";

/** The targets of references. */
export const Components = createContext<ApiDocument["components"]>({ schemas: {}, responses: {} });

/** Renders its children only while open, because schemas are large and can be recursive. */
export function Expander({ summary, children }: { summary: ReactNode; children: ReactNode }) {
  const [open, setOpen] = useState(false);
  return (
    <details onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>{summary}</summary>
      {open && children}
    </details>
  );
}

/** Shows a description, with the text between backticks as code. */
export function Description({ text }: { text?: string }) {
  return (
    text && (
      <p className="muted">
        {Children.map(text.split("`"), (part, index) => (index % 2 ? <code>{part}</code> : part))}
      </p>
    )
  );
}

/** A field, parameter or response. */
export function Entry({
  name,
  note,
  children,
}: {
  name: string;
  note?: string | false;
  children: ReactNode;
}) {
  return (
    <div className="reference-entry">
      <div>
        <code>{name}</code> <span className="muted small">{note}</span>
      </div>
      <div>{children}</div>
    </div>
  );
}

function Shape({ schema }: { schema: JsonSchema }) {
  const { schemas } = useContext(Components);
  const parts = schema.allOf ?? schema.oneOf ?? schema.anyOf;
  const name = refName(schema.$ref);
  if (name)
    return (
      <Expander summary={<code>{name}</code>}>
        <SchemaView schema={schemas[name]} />
      </Expander>
    );
  if (parts)
    return parts.map((part, index) => (
      <div key={JSON.stringify(part)}>
        {index > 0 && <em>{schema.allOf ? "and " : "or "}</em>}
        <SchemaView schema={part} />
      </div>
    ));
  if (schema.items)
    return (
      <>
        <em>array of</em> <SchemaView schema={schema.items} />
      </>
    );
  if (schema.properties)
    return Object.entries(schema.properties).map(([key, field]) => (
      <Entry key={key} name={key} note={schema.required?.includes(key) && "required"}>
        <SchemaView schema={field} />
      </Entry>
    ));
  return (
    <code>
      {(schema.enum?.map((it) => JSON.stringify(it)) ?? [schema.type ?? "any"].flat()).join(" | ")}
    </code>
  );
}

/** Shows a schema's description and type. */
export function SchemaView({ schema = {} }: { schema?: JsonSchema }): ReactNode {
  return (
    <>
      <Description text={schema.description} />
      <Shape schema={schema} />
    </>
  );
}
