// Calls the workflow `order` with each official TypeScript client, answers its question and prints the results.
import { Client, StreamableHTTPClientTransport } from "@modelcontextprotocol/client";
import { createTaskSessionFromClient, resultFromTaskOutcome } from "@modelcontextprotocol/ext-tasks/client";
import { Client as OldClient } from "@modelcontextprotocol/sdk/client/index.js";
import { StreamableHTTPClientTransport as OldTransport } from "@modelcontextprotocol/sdk/client/streamableHttp.js";

const [address, token] = process.argv.slice(1);
const url = new URL(address);
const headers = { Authorization: `Bearer ${token}` };
const clientInfo = { name: "test", version: "1" };
const protocolVersion = "2026-07-28";
const accept = (answer) => async () => ({ action: "accept", content: { answer } });
const results = {};

const old = new OldClient(clientInfo);
await old.connect(new OldTransport(url, { requestInit: { headers } }));
await old.listTools(); // from here on, the client validates results against the output schema
const { pending } = (await old.callTool({ name: "order", arguments: {} })).structuredContent;
const answers = { [pending.questions[0].key]: "small" };
results.sdk = await old.callTool({ name: "mesh_continue", arguments: { id: pending.id, answers } });
await old.close();

const client = new Client(clientInfo, {
  capabilities: { elicitation: { form: {} } },
  versionNegotiation: { mode: { pin: protocolVersion } },
});
client.setRequestHandler("elicitation/create", accept("large"));
await client.connect(new StreamableHTTPClientTransport(url, { requestInit: { headers } }));
await client.listTools();
results.client = await client.callTool({ name: "order", arguments: {} });

const methods = new Set();
async function rawDispatch(request) {
  methods.add(request.method);
  const reply = await fetch(url, {
    method: "POST",
    headers: {
      ...headers,
      "Content-Type": "application/json",
      Accept: "application/json, text/event-stream",
      "MCP-Protocol-Version": protocolVersion,
      "Mcp-Method": request.method,
      "Mcp-Name": request.params.name ?? request.params.taskId ?? "",
    },
    body: JSON.stringify({ jsonrpc: "2.0", id: 1, ...request }),
  });
  const { result, error } = await reply.json();
  return error ? { kind: "error", error } : { kind: "result", result };
}
const session = createTaskSessionFromClient(client, {
  endpointId: "test",
  rawDispatch,
  v2RequestFraming: { protocolVersion, clientInfo, clientCapabilities: { elicitation: { form: {} } } },
  onInputRequest: accept("small"),
});
const { outcome } = await (await session.callTool("order", {})).settle();
results.tasks = resultFromTaskOutcome(outcome);
await session.close();
await client.close();

const texts = Object.entries(results).map(([name, result]) => [name, result.content[0].text]);
console.log(JSON.stringify({ ...Object.fromEntries(texts), updated: methods.has("tasks/update") }));
