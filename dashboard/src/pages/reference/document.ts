// The parts of an OpenAPI 3.1 document that the reference shows.

/** A JSON Schema. */
export interface JsonSchema {
  $ref?: string;
  type?: string | string[];
  description?: string;
  enum?: unknown[];
  items?: JsonSchema;
  properties?: Record<string, JsonSchema>;
  required?: string[];
  oneOf?: JsonSchema[];
  anyOf?: JsonSchema[];
  allOf?: JsonSchema[];
}

/** A request body or a response. */
export interface Payload {
  $ref?: string;
  description?: string;
  content?: Record<string, { schema?: JsonSchema }>;
}

/** One method of one path. */
export interface RouteDoc {
  summary?: string;
  description?: string;
  tags?: string[];
  "x-permission"?: string;
  parameters?: {
    name: string;
    in: string;
    required?: boolean;
    description?: string;
    schema?: JsonSchema;
  }[];
  requestBody?: Payload;
  responses: Record<string, Payload>;
}

/** The whole document. */
export interface ApiDocument {
  paths: Record<string, Record<string, RouteDoc>>;
  components: { schemas: Record<string, JsonSchema>; responses: Record<string, Payload> };
}

/** Returns the name of the component that a `$ref` points to. */
export const refName = (ref = "") => ref.slice(ref.lastIndexOf("/") + 1);
