// A proxy in front of the gateway, which fails as it is told.

import { once } from "node:events";
import { createServer, request, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { connect, type ConnectOptions } from "timetier";
import type { Context } from "./runner.js";
import { token, url } from "./support.js";

export type Fault = (incoming: IncomingMessage, outgoing: ServerResponse) => void;

export function forward(respond: (answer: IncomingMessage, outgoing: ServerResponse) => void): Fault {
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
export async function proxy(context: Context, faults: Fault[] = [], options: Partial<ConnectOptions> = {}) {
  const requests: IncomingMessage[] = [];
  const open = new Set<ServerResponse>();
  const server = createServer((incoming, outgoing) => {
    requests.push(incoming);
    open.add(outgoing.on("close", () => open.delete(outgoing)));
    (faults.shift() ?? pass)(incoming, outgoing);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const close = () => {
    server.closeAllConnections();
    server.close();
  };
  context.after(close);
  const address = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const store = connect(address, { token, retryMs: Infinity, ...options });
  return {
    address,
    close,
    store,
    table: store.table("t"),
    faults,
    requests,
    open,
    cut: () => open.forEach((outgoing) => outgoing.destroy()),
  };
}
