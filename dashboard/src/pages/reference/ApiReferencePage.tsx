// The API reference, rendered from the member's own OpenAPI document.

import { useQuery } from "@tanstack/react-query";
import { Braces } from "lucide-react";
import { useContext } from "react";
import { api, unwrap } from "~/api";
import { useUrlState } from "~/lib/url-state";
import { Command, EmptyState, Loaded, Page, SearchInput, Section } from "~/ui";
import { type ApiDocument, type Payload, type RouteDoc, refName } from "./document";
import { Components, Description, Entry, Expander, SchemaView } from "./SchemaView";
import "./reference.css";

type Route = RouteDoc & { method: string; path: string };

const PATH = "/api/v1/openapi.json";

function curlCommand({ method, path, parameters = [], requestBody }: Route): string {
  const query = parameters
    .filter((it) => it.in === "query" && it.required)
    .map((it) => `${it.name}={${it.name}}`)
    .join("&");
  const type = Object.keys(requestBody?.content ?? {})[0];
  const body = type ? ` -H 'Content-Type: ${type}' --data-binary @FILE` : "";
  return `curl ${method === "HEAD" ? "-I" : `-X ${method}`} -H "Authorization: Bearer $TOKEN"${body} '${location.origin}${path}${query && `?${query}`}'`;
}

function PayloadView({ payload }: { payload: Payload }) {
  const { description, content = {} } =
    useContext(Components).responses[refName(payload.$ref)] ?? payload;
  return (
    <>
      <Description text={description} />
      {Object.entries(content).map(([type, { schema }]) => (
        <div key={type}>
          <p className="muted small">{type}</p>
          <SchemaView schema={schema} />
        </div>
      ))}
    </>
  );
}

function RouteDetails({ route }: { route: Route }) {
  const responses = (errors: boolean) =>
    Object.entries(route.responses)
      .filter(([status]) => Number(status) >= 400 === errors)
      .map(([status, payload]) => (
        <Entry key={status} name={status}>
          <PayloadView payload={payload} />
        </Entry>
      ));
  return (
    <div className="stack">
      <Description text={route.description} />
      {route["x-permission"] && (
        <p>
          Permission: <code>{route["x-permission"]}</code>
        </p>
      )}
      <Command text={curlCommand(route)} />
      {route.parameters && (
        <div>
          <h3>Parameters</h3>
          {route.parameters.map((it) => (
            <Entry
              key={it.in + it.name}
              name={it.name}
              note={it.required ? `${it.in}, required` : it.in}
            >
              <SchemaView schema={{ ...it.schema, description: it.description }} />
            </Entry>
          ))}
        </div>
      )}
      {route.requestBody && (
        <div>
          <h3>Request body</h3>
          <PayloadView payload={route.requestBody} />
        </div>
      )}
      <div>
        <h3>Responses</h3>
        {responses(false)}
        <Expander summary="Errors">{responses(true)}</Expander>
      </div>
    </div>
  );
}

function RouteList({ paths, search }: { paths: ApiDocument["paths"]; search: string }) {
  const words = search.toLowerCase().split(/\s+/);
  const routes = Object.entries(paths)
    .flatMap(([path, methods]) =>
      Object.entries(methods).map(([method, it]) => ({
        ...it,
        path,
        method: method.toUpperCase(),
        tag: it.tags?.[0] ?? "other",
      })),
    )
    .filter((it) =>
      words.every((word) => `${it.method} ${it.path} ${it.summary}`.toLowerCase().includes(word)),
    );
  if (routes.length === 0)
    return (
      <EmptyState icon={Braces} title="No matching routes">
        Search by method, path or summary.
      </EmptyState>
    );
  return [...new Set(routes.map((it) => it.tag))].sort().map((tag) => (
    <Section key={tag} title={tag}>
      <div className="reference-routes">
        {routes
          .filter((it) => it.tag === tag)
          .map((it) => (
            <Expander
              key={it.method + it.path}
              summary={
                <>
                  <span className="mono">
                    <strong>{it.method}</strong> {it.path}
                  </span>{" "}
                  <span className="muted">{it.summary}</span>
                </>
              }
            >
              <RouteDetails route={it} />
            </Expander>
          ))}
      </div>
    </Section>
  ));
}

/** Lists every route by subject. */
export default function ApiReferencePage() {
  const [search, setSearch] = useUrlState("q");
  const reference = useQuery({
    queryKey: [PATH],
    queryFn: async () => (await unwrap(api.GET(PATH))) as unknown as ApiDocument,
    staleTime: Number.POSITIVE_INFINITY,
  });
  return (
    <Page
      title="API reference"
      description="The dashboard and the CLI use this API. Scripts authenticate with an API token."
      actions={
        <a className="button" href={PATH} download>
          Download the OpenAPI document
        </a>
      }
    >
      <div className="toolbar">
        <SearchInput label="Search routes" value={search} onChange={setSearch} />
      </div>
      <Loaded query={reference}>
        {({ paths, components }) => (
          <Components value={components}>
            <RouteList paths={paths} search={search} />
          </Components>
        )}
      </Loaded>
    </Page>
  );
}
