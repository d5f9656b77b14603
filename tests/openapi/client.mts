// Creates, appends and reads with the types that openapi-typescript has generated. The argument is the URL.

import createClient from "openapi-fetch";

import type { paths } from "./generated.js";

declare const process: { argv: string[] };

const client = createClient<paths>({ baseUrl: process.argv[2] });
const params = { path: { name: "clients/typescript" } };
await client.PUT("/v1/stream/{name}", { params, body: { order: 1 } });
await client.POST("/v1/stream/{name}", { params, body: [{ order: 2 }, "paid"] });
const { data, error } = await client.GET("/v1/stream/{name}", { params });
const read = JSON.stringify(data ?? error);
if (read !== '[{"order":1},{"order":2},"paid"]') throw new Error(`the stream has ${read}`);
