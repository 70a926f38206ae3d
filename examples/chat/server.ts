// A chat's back end. It serves the page and gives each user a token; messages go from browsers straight to the gateway.
//
//     timetier dev --config cluster.yaml       # in another terminal; `timetier up` does as well
//     export TIMETIER_TOKEN=$(timetier token create chat --table '*' --read --write --issue)
//     npm ci && npm start        # then open http://127.0.0.1:3000
//
// TIMETIER_URL is the gateway. PUBLIC_URL is its address for browsers, if that differs: "/" behind a common proxy.

import { createHash, randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { createServer, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { connect, fromJSON, TimeTierError, type Address } from "timetier";

const {
  TIMETIER_URL = "http://127.0.0.1:8271",
  PUBLIC_URL = TIMETIER_URL,
  TIMETIER_TOKEN = "",
  PORT = "3000",
} = process.env;
const store = connect(TIMETIER_URL, { token: TIMETIER_TOKEN });
const members = store.table("members");

/** In place of a real sign-in: a name belongs to the first browser that asks for it. */
async function mayUse(name: string, session: string): Promise<boolean> {
  const digest = createHash("sha256").update(session).digest("hex");
  try {
    await members.put(name, 0n, digest, { ifAbsent: true });
    return true;
  } catch (error) {
    if (!(error instanceof TimeTierError && error.code === "item_exists")) throw error;
    return (await members.get(name, 0n))?.value === digest;
  }
}

async function tokenFor(name: string): Promise<string> {
  const { token } = await store.issueToken(name, {
    tables: ["chat"],
    owners: ["lobby"],
    verbs: ["read", "append"], // so nobody can change or delete a message
    authorField: "author", // the gateway refuses a message that names another author
    maxValueBytes: 10_000,
    expiresInS: 600,
  });
  return token;
}

/** A picture is no JSON and has no author, so it goes into a timeline of its sender, with a second token. */
async function uploadTokenFor(name: string): Promise<string> {
  const limits = { maxValueBytes: 5_000_000, bytesPerS: 1_000_000, expiresInS: 600 };
  return (await store.issueToken(name, { tables: ["pictures"], owners: [name], verbs: ["append"], ...limits })).token;
}

/** Every member may see every picture. An application with several rooms would look up the message here. */
async function linkFor(name: string, picture: string): Promise<string> {
  const address = fromJSON<Address>(JSON.parse(picture));
  return PUBLIC_URL.replace(/\/$/, "") + (await store.issueLink("pictures", address, { subject: name })).path;
}

type Reply = [status: number, body: string, type?: string];

async function replyTo(request: IncomingMessage, response: ServerResponse): Promise<Reply> {
  const { pathname, searchParams } = new URL(request.url ?? "/", "http://127.0.0.1");
  const session = request.headers.cookie?.match(/(?:^|; )chat=([\w-]{36})/)?.[1];
  if (["/token", "/upload-token", "/link"].includes(pathname) && request.method === "POST") {
    const name = searchParams.get("name") ?? "";
    if (!/^[a-z0-9]{1,20}$/.test(name)) return [403, "A name has 1 to 20 small letters or digits."];
    if (!session) return [403, "Allow cookies, and load the page again."];
    if (!(await mayUse(name, session))) return [403, "This name is taken."];
    if (pathname === "/link") return [200, await linkFor(name, searchParams.get("picture") ?? "")];
    return [200, await (pathname === "/token" ? tokenFor : uploadTokenFor)(name)];
  }
  if (pathname === "/") {
    if (!session) response.setHeader("Set-Cookie", `chat=${randomUUID()}; HttpOnly; SameSite=Lax; Max-Age=31536000`);
    return file("../index.html", "text/html");
  }
  if (pathname === "/gateway") return [200, PUBLIC_URL];
  if (pathname === "/page.js") return file("page.js", "text/javascript");
  if (/^\/timetier\/dist\/\w+\.js$/.test(pathname)) return file(`../node_modules${pathname}`, "text/javascript");
  return [404, "Not found."];
}

function file(path: string, type: string): Promise<Reply> {
  return readFile(new URL(path, import.meta.url), "utf8").then(
    (content) => [200, content, type],
    () => [404, "Not found."],
  );
}

const server = createServer(async (request, response) => {
  const [status, body, type = "text/plain"] = await replyTo(request, response).catch((error): Reply => {
    console.error(error);
    return [503, "Try again later."];
  });
  response.writeHead(status, { "Content-Type": `${type}; charset=utf-8`, "Cache-Control": "no-store" }).end(body);
});
server.listen(Number(PORT), "127.0.0.1", () =>
  console.log(`http://127.0.0.1:${(server.address() as AddressInfo).port}`),
);
