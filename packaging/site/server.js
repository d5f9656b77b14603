// Generates the reference of HTTP routes and metrics from the responses of a temporary server.

import { startServer } from "../../www/src/node/server.js";
import { escaped, stagePage, table } from "./pages.js";

/**
 * The parts of OpenAPI that the reference shows.
 *
 * @typedef {{ $ref?: string, type?: string | string[], description?: string, required?: string[], items?: Schema,
 *   properties?: Record<string, Schema>, additionalProperties?: Schema | boolean, anyOf?: Schema[], oneOf?: Schema[] }} Schema
 * @typedef {{ description?: string, content?: Record<string, { schema?: Schema }>, headers?: Record<string, Parameter> }} Message
 * @typedef {{ name: string, in: string, required?: boolean, description?: string, schema: Schema }} Parameter
 * @typedef {{ summary: string, description?: string, parameters?: Parameter[], requestBody?: Message, responses: Record<string, Message> }} Operation
 * @typedef {{ paths: Record<string, Record<string, Operation>>, components: { schemas: Record<string, Schema>, responses: { Error: Message } } }} Api
 */

/** @returns {Promise<import("./pages.js").Entry[]>} */
export async function writeServer() {
  const server = await startServer({ args: ["--engine", "native"] });
  const get = async (/** @type {string} */ path) => {
    const response = await fetch(server.url + path);
    if (!response.ok) throw new Error(`GET ${path} failed with ${response.status}`);
    return response.text();
  };
  try {
    return [{ "HTTP routes": writeRoutes(await get("/openapi.json")) }, { Metrics: writeMetrics(await get("/metrics")) }];
  } finally {
    await server.close();
  }
}

/** @param {string} json */
function writeRoutes(json) {
  const { paths, components } = parseApi(json);
  stagePage("docs/reference/openapi.json", json);
  return stagePage(
    "docs/reference/routes.md",
    "# HTTP routes",
    "This page shows the server's [OpenAPI document](openapi.json). Any route can fail with a 4xx or 5xx status and a [Problem](#problem). " +
      "The [overview of the HTTP API](http.md) explains the conventions and errors.",
    ...Object.entries(paths).flatMap(([path, methods]) => Object.entries(methods).flatMap(([method, it]) => route(`${method.toUpperCase()} ${path}`, it))),
    "## Errors",
    ...message("Response 4xx or 5xx", components.responses.Error),
    "## Schemas",
    ...Object.entries(components.schemas).flatMap(([name, schema]) => [`### ${name}`, escaped(schema.description), `Type: ${typeOf(schema)}`, fieldTable(schema)]),
  );
}

/** Parses the document, and replaces each reference to a parameter or header by its target. @type {(json: string) => Api} */
function parseApi(json) {
  const { components } = JSON.parse(json);
  return JSON.parse(json, (_, value) => {
    const [, kind, name = ""] = /^#\/components\/(parameters|headers)\/(.+)/.exec(value?.$ref ?? "") ?? [];
    return kind ? components[kind][name] : value;
  });
}

/** @type {(title: string, operation: Operation) => string[]} */
function route(title, { summary, description, parameters = [], requestBody, responses }) {
  const rows = parameters.map((it) => [label(it.name, it.required), it.in, typeOf(it.schema), escaped(it.description)]);
  return [
    `## \`${title}\``,
    `${escaped(summary)}. ${escaped(description)}`,
    table(["Parameter", "In", "Type", "Description"], rows),
    ...(requestBody ? message("Request body", requestBody) : []),
    ...Object.entries(responses).flatMap(([status, response]) => (status.endsWith("XX") ? [] : message(`Response ${status}`, response))),
  ];
}

/** @type {(title: string, message: Message) => string[]} */
function message(title, { description, headers = {}, content = {} }) {
  return [
    `**${title}.** ${escaped(description)}`,
    table(["Header", "Description"], Object.entries(headers).map(([name, it]) => [label(name), escaped(it.description)])),
    ...Object.entries(content).flatMap(([type, { schema = {} }]) => [`\`${type}\`: ${typeOf(schema)}`, fieldTable(schema)]),
  ];
}

/** @param {Schema} schema */
function fieldTable(schema) {
  return table(["Field", "Type", "Description"], fields(schema, ""));
}

/** Returns a row for each field, including nested ones. @type {(schema: Schema, path: string) => string[][]} */
function fields({ properties = {}, additionalProperties, required, items, anyOf = [], oneOf = [] }, path) {
  const named = typeof additionalProperties === "object" ? { ...properties, "*": additionalProperties } : properties;
  const own = Object.entries(named).flatMap(([key, it]) => {
    const name = path ? `${path}.${key}` : key;
    return [[label(name, required?.includes(key)), typeOf(it), escaped(it.description)], ...fields(it, name)];
  });
  return [...own, ...(items ? fields(items, `${path}[]`) : []), ...[...anyOf, ...oneOf].flatMap((it) => fields(it, path))];
}

/** @type {(schema: Schema) => string} */
function typeOf({ $ref, type, items, anyOf, oneOf, ...rest }) {
  const name = $ref?.split("/").at(-1);
  if (name) return `[${name}](#${name.toLowerCase()})`;
  const types = items ? [`array of ${typeOf(items)}`] : [type ?? (anyOf ?? oneOf)?.map(typeOf) ?? "any value"].flat();
  const rules = Object.entries(rest).filter(([key]) => /^(min|max|enum|const|default|format|contentEncoding)/.test(key));
  return [[...new Set(types)].join(" or "), ...rules.map(([key, value]) => `${key} \`${[value].flat().join("`, `")}\``)].join("; ");
}

/** @param {string} name */
function label(name, isRequired = false) {
  return `\`${name}\`${isRequired ? " (required)" : ""}`;
}

/** @param {string} text in the OpenMetrics format */
function writeMetrics(text) {
  const rows = [...text.matchAll(/^# HELP (\S+) (.*)\n# TYPE \S+ (\S+)/gm)].map(([, family, help, type = ""]) => {
    const name = `${family}${type === "counter" ? "_total" : ""}`;
    const labels = text.match(new RegExp(`(?<=^${name}\\{)[^}]+`, "gm"));
    return [label(name), type, escaped(help) + (labels ? ` Labels include \`${labels.sort().join("`, `")}\`.` : "")];
  });
  const introduction = "`GET /metrics` returns these metrics in the OpenMetrics format, which Prometheus reads.";
  return stagePage("docs/reference/metrics.md", "# Metrics", introduction, table(["Metric", "Type", "Description"], rows));
}
