// The gateway under test, and a proxy in front of it that fails as it is told.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, request, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import type { TestContext } from "node:test";
import { setTimeout } from "node:timers/promises";
import { connect, type ConnectOptions } from "timetier";

export const { TIMETIER_URL: url = "", TIMETIER_TOKEN: token = "" } = process.env;
export const store = connect(url, { token });
export const table = store.table("t");

export type Fault = (incoming: IncomingMessage, outgoing: ServerResponse) => void;

function forward(respond: (answer: IncomingMessage, outgoing: ServerResponse) => void): Fault {
  return (incoming, outgoing) => {
    const { method, headers } = incoming;
    const sent = request(url + incoming.url, { method, headers, agent: false }, (answer) => respond(answer, outgoing));
    incoming.pipe(sent).on("error", () => outgoing.destroy());
    outgoing.on("close", () => sent.destroy());
  };
}

export const pass = forward((answer, outgoing) => answer.pipe(outgoing.writeHead(answer.statusCode!, answer.headers)));
export const loseAnswer = forward((_, outgoing) => outgoing.destroy());
export const replaceAnswer = forward((_, outgoing) => outgoing.writeHead(502).end("<h1>Bad Gateway</h1>"));
export const staySilent: Fault = () => {};

export function respond(status: number, body: object = {}, headers = {}): Fault {
  return (_, outgoing) => outgoing.writeHead(status, headers).end(JSON.stringify(body));
}

/** Each request meets the next of `faults`, and passes if there is none. */
export async function proxy(context: TestContext, faults: Fault[] = [], options: Partial<ConnectOptions> = {}) {
  const requests: IncomingMessage[] = [];
  const open = new Set<ServerResponse>();
  const server = createServer((incoming, outgoing) => {
    requests.push(incoming);
    open.add(outgoing.on("close", () => open.delete(outgoing)));
    (faults.shift() ?? pass)(incoming, outgoing);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => {
    server.close();
    server.closeAllConnections();
  });
  const address = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const table = connect(address, { token, retryMs: Infinity, ...options }).table("t");
  return { table, faults, requests, open, cut: () => open.forEach((outgoing) => outgoing.destroy()) };
}

export async function all<T>(source: AsyncIterable<T>): Promise<T[]> {
  const found: T[] = [];
  for await (const one of source) found.push(one);
  return found;
}

export async function take<T>(source: AsyncIterator<T>, count: number): Promise<T[]> {
  const found: T[] = [];
  while (found.length < count) {
    const step = await source.next();
    assert(!step.done);
    found.push(step.value);
  }
  return found;
}

export async function until(condition: () => unknown): Promise<void> {
  while (!condition()) await setTimeout(5);
}

export const valuesOf = <V>(items: ({ value: V } | null)[]) => items.map((item) => item && item.value);
