// A feed from TypeScript. The types of all paths, parameters and results come from the gateway's OpenAPI document.
//
//     export TIMETIER_URL=${TIMETIER_URL:-http://127.0.0.1:8271}
//     export TIMETIER_TOKEN=$(timetier token create example --table messages --read --write)
//     npm ci && npm start        # generates api.d.ts, checks this file against it, and runs it

import { randomUUID } from "node:crypto";
import createClient from "openapi-fetch";
import type { components, paths } from "./api.js";

type Problem = components["schemas"]["Problem"];

const table = "messages";
const api = createClient<paths>({
  baseUrl: process.env.TIMETIER_URL,
  headers: { Authorization: `Bearer ${process.env.TIMETIER_TOKEN}` },
});

function resultOf<T>({ data, error }: { data?: T; error?: Problem }): T {
  if (data === undefined) throw new Error(`${error?.code}: ${error?.message}`);
  return data;
}

/** Append to an author's timeline. The value is the request's body as it stands. */
function post(owner: string, text: string, header: { "Idempotency-Key"?: string; "If-Match"?: string } = {}) {
  return api.POST("/v1/tables/{table}/owners/{owner}/items", {
    params: { path: { table, owner }, header },
    headers: { "Content-Type": "application/octet-stream" },
    body: text,
    bodySerializer: (body) => body,
  });
}

/** The posts of several authors, newest first, a page at a time. */
async function* feed(owner: string[]) {
  let before: string | undefined;
  do {
    const params = { path: { table }, query: { owner, limit: 2, before } };
    const page: components["schemas"]["Feed"] = resultOf(await api.GET("/v1/tables/{table}/feed", { params }));
    yield* page.items;
    before = page.next ?? undefined;
  } while (before);
}

const items = [
  { owner: "alice", timestamp: "2024-05-01T08:00:00Z", value: "good morning" },
  { owner: "team/bob", timestamp: "2024-05-01T08:01:00Z", value: "coffee?" },
];
const { versions } = resultOf(await api.POST("/v1/tables/{table}/put", { params: { path: { table } }, body: { items } }));

// If an answer is lost, send the request again with the same key: it is applied once.
const once = { "Idempotency-Key": randomUUID() };
resultOf(await post("alice", "yes, please", once));
resultOf(await post("alice", "yes, please", once));

// Alice's timeline has changed since that version.
const late = await post("alice", "no, thanks", { "If-Match": `"${versions[0]}"` });
console.log(`a late answer: ${late.error?.code}`);

for await (const item of feed(["alice", "team/bob"])) console.log(`${item.owner}: ${item.value}`);
