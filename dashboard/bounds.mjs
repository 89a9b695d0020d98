// Writes the minimum and maximum of each numeric field in the API's schemas, as props for inputs.

import { readFileSync, writeFileSync } from "node:fs";

const { schemas } = JSON.parse(readFileSync("../docs/openapi.json", "utf8")).components;
const lines = Object.entries(schemas).map(([name, schema]) => {
  const fields = (schema.oneOf ?? [schema]).flatMap((it) => Object.entries(it.properties ?? {}));
  const bounds = fields
    .filter(([, field]) => field.maximum !== undefined && field.maximum <= Number.MAX_SAFE_INTEGER)
    .map(([key, field]) => [key, { min: field.minimum ?? 0, max: field.maximum }]);
  return bounds.length
    ? `export const ${name} = ${JSON.stringify(Object.fromEntries(bounds))};\n`
    : "";
});
writeFileSync("src/api/bounds.ts", lines.join(""));
