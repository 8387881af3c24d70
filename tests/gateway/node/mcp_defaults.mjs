// Uses a TypeScript client with its default settings for calls, a form and a cancellation, and prints what it saw.
import * as v2 from "@modelcontextprotocol/client";
import { Client } from "@modelcontextprotocol/sdk/client/index.js";
import { StreamableHTTPClientTransport } from "@modelcontextprotocol/sdk/client/streamableHttp.js";
import { ElicitRequestSchema } from "@modelcontextprotocol/sdk/types.js";

const [url, token, which] = process.argv.slice(1);
const old = which === "sdk";
const library = old ? { Client, StreamableHTTPClientTransport } : v2;
const client = new library.Client({ name: "test", version: "1" }, { capabilities: { elicitation: { form: {} } } });
const call = (name, options) => client.callTool({ name, arguments: {} }, ...(old ? [undefined, options] : [options]));
const seen = [];

client.setRequestHandler(old ? ElicitRequestSchema : "elicitation/create", async ({ params }) => {
  seen.push(params.message);
  return { action: "accept", content: { answer: "no" } };
});
const requestInit = { headers: { Authorization: `Bearer ${token}` } };
const delivered = {};
delivered.promise = new Promise((resolve) => (delivered.resolve = resolve));
async function observed(target, options) {
  const response = await fetch(target, options);
  if (options.body?.includes("notifications/cancelled")) delivered.resolve();
  return response;
}
await client.connect(new library.StreamableHTTPClientTransport(new URL(url), { requestInit, fetch: observed }));
await client.listTools(); // from here on, the client validates results against the output schema
for (const name of ["ticket", "mistyped", "refund"]) seen.push((await call(name)).structuredContent);

const stop = new AbortController();
await call("hold", { signal: stop.signal, onprogress: () => stop.abort() }).catch(() => {});
// Closing the client would abort the request that carries the cancellation.
await delivered.promise;
await client.close();
console.log(JSON.stringify(seen));
