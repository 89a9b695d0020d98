import assert from "node:assert/strict";
import { test } from "node:test";
import { Encoder } from "cbor-x";
import { apiBreaks, goldenBreaks } from "./compatibility.mjs";

const cbor = (value) => new Encoder({ useRecords: false, variableMapSize: true }).encode(value).toString("hex");
const file = (...lines) => `---\nsource: golden.rs\n---\n${lines.join("\n")}\n`;

test("positional samples may be added, but not changed or removed", () => {
  const old = file("a: 0001", "b: 0102");
  assert.deepEqual(goldenBreaks(old, file("a: 0001", "c: 02", "b: 0102")), []);
  assert.deepEqual(goldenBreaks(old, file("a: 000100")), ["a is encoded differently", "b was removed"]);
});

test("a CBOR map may gain fields, also inside a positional message", () => {
  const embed = (hex) => `01${(hex.length / 2).toString(16).padStart(2, "0")}${hex}07`;
  for (const wrap of [(hex) => hex, embed]) {
    const breaks = (value) => goldenBreaks(file(`a: ${wrap(cbor({ vm: { cpus: 1 } }))}`), file(`a: ${wrap(cbor(value))}`));
    assert.deepEqual(breaks({ vm: { note: "", cpus: 1 } }), []);
    assert.equal(breaks({ vm: { vcpus: 1 } }).length, 1);
    assert.equal(breaks({ vm: { cpus: "1" } }).length, 1);
  }
  const message = embed(cbor({ cpus: 1 }));
  assert.equal(goldenBreaks(file(`a: ${message}`), file(`a: ${message}00`)).length, 1);
});

test("the Raft snapshot keeps its field names", () => {
  const old = file(cbor({ applied: 1, vms: [{ name: "a" }] }));
  assert.deepEqual(goldenBreaks(old, file(cbor({ applied: 2, vms: [{ name: "a" }, { name: "b" }], notes: [] }))), []);
  assert.deepEqual(goldenBreaks(old, file(cbor({ applied: 1, vms: [{ title: "a" }] }))), ["field /vms/name was removed"]);
});

/** A document in the style of docs/openapi.json, after `edit` has changed it. */
function api(edit = () => {}, version = "0.3.0") {
  const ref = (name) => ({ $ref: `#/components/schemas/${name}` });
  const json = (name) => ({ content: { "application/json": { schema: ref(name) } } });
  const object = () => ({
    type: "object",
    required: ["name"],
    properties: { name: { type: "string" }, note: { type: ["string", "null"] }, mode: { type: "string", enum: ["a", "b"] } },
  });
  const variant = (kind) => ({ type: "object", required: ["kind"], properties: { kind: { type: "string", enum: [kind] } } });
  const [input, view, nested] = [object(), object(), object()];
  input.properties.nested = { oneOf: [{ type: "null" }, ref("Nested")] };
  input.properties.mac = { oneOf: [{ type: "null" }, ref("Mac")] };
  input.properties.count = { type: "integer", maximum: 9, not: { const: 4 } };
  view.properties.event = { oneOf: [variant("started"), variant("stopped")] };
  const post = { requestBody: json("Input"), responses: { 200: { description: "", ...json("View") } } };
  const paths = { "/vms": { post }, "/hosts": { get: { responses: { 204: { description: "" } } } } };
  edit({ input, view, nested, paths, post, variant });
  const schemas = { Input: input, View: view, Nested: nested, Mac: { type: "string" } };
  return { openapi: "3.1.0", info: { version }, paths, components: { schemas } };
}

const addRequired = (schema) => {
  schema.properties.extra = { type: "string" };
  schema.required.push("extra");
};
const COMPATIBLE = {
  "a new route": ({ paths }) => (paths["/notes"] = paths["/hosts"]),
  "a new error status": ({ post }) => (post.responses[409] = { description: "" }),
  "a new optional parameter": ({ post }) => (post.parameters = [{ name: "q", in: "query", schema: { type: "string" } }]),
  "a new optional request field": ({ input }) => (input.properties.extra = { type: "string" }),
  "a new request value": ({ input }) => input.properties.mode.enum.push("c"),
  "a request field that becomes nullable": ({ input }) => (input.properties.name.type = ["string", "null"]),
  "another spelling of a nullable field": ({ input }) => (input.properties.mac = { type: ["string", "null"] }),
  "a removed constraint on a request": ({ input }) => delete input.properties.count.not,
  "a new response field": ({ view }) => addRequired(view),
  "a new response value": ({ view }) => view.properties.mode.enum.push("c"),
  "a new response variant": ({ view, variant }) => view.properties.event.oneOf.push(variant("paused")),
};
const BREAKING = {
  "a removed route": ({ paths }) => delete paths["/hosts"],
  "a new required parameter": ({ post }) => (post.parameters = [{ name: "q", in: "query", required: true, schema: { type: "string" } }]),
  "a new required request field": ({ input }) => addRequired(input),
  "a new required field in a nullable object": ({ nested }) => addRequired(nested),
  "a removed request field": ({ input }) => delete input.properties.note,
  "a removed request value": ({ input }) => input.properties.mode.enum.pop(),
  "a removed response field": ({ view }) => delete view.properties.note,
  "a response field that becomes optional": ({ view }) => (view.required = []),
  "a response field that becomes nullable": ({ view }) => (view.properties.name.type = ["string", "null"]),
  "a changed status": ({ post }) => (post.responses = { 201: post.responses[200] }),
  "a request field that is no longer nullable": ({ input }) => (input.properties.note.type = "string"),
  "a tighter bound on a request": ({ input }) => (input.properties.count.maximum = 5),
  "a changed type": ({ view }) => (view.properties.name.type = "integer"),
};
for (const [name, edit] of Object.entries(COMPATIBLE)) {
  test(`${name} is compatible`, () => assert.deepEqual(apiBreaks(api(), api(edit)), []));
}
for (const [name, edit] of Object.entries(BREAKING)) {
  test(`${name} breaks clients`, () => assert.notDeepEqual(apiBreaks(api(), api(edit)), []));
  test(`${name}, since release 0.2`, () => {
    const breaks = apiBreaks(api(undefined, "0.2.0"), api(edit));
    assert.equal(breaks.length === 0, name === "a tighter bound on a request");
  });
}
