import { bytes, connect, TimeTierError } from "timetier";
import { forward, loseAnswer, pass, proxy, replaceAnswer, respond, staySilent, type Fault } from "./proxy.js";
import { assert, test } from "./runner.js";
import { store, token, until, url } from "./support.js";

test("a write whose answers are lost is applied once", async (context) => {
  const inPart = { code: "write_many", message: "", results: [{}, { error: { code: "unavailable", message: "" } }] };
  const { table, requests } = await proxy(context, [loseAnswer, replaceAnswer, respond(500, inPart)]);
  assert.equal((await table.append("once", "a", { ifVersion: 0 })).version, 1);
  await table.append("once", "a");
  const keys = requests.map((one) => one.headers["idempotency-key"]);
  assert.deepEqual(
    keys.map((key) => key === keys[0]),
    [true, true, true, true, false],
  );
  assert.equal(await table.count("once"), 2);
});

test("a write that is given up names the key with which to repeat it", async (context) => {
  const { table } = await proxy(context, [loseAnswer, loseAnswer], { retryMs: 0 });
  const { code, idempotencyKey } = await table.append("again", "a").catch((error) => error);
  assert.equal(code, "outcome_unknown");
  await assert.rejects(table.count("again"), { code: "unavailable" });
  await table.append("again", "a", { idempotencyKey });
  assert.equal(await table.count("again"), 1);
});

test("a refusal after a lost answer does not claim that nothing was written", async (context) => {
  const { table } = await proxy(context, [loseAnswer, respond(403, { code: "forbidden", message: "no" })]);
  await assert.rejects(table.append("doubt", "a"), { code: "outcome_unknown" });
});

test("the refusal of a write that a proxy has resent stands only if it holds for each copy", async (context) => {
  const resent = respond(400, { code: "invalid_request", message: "no" }, { "Request-Resent": "true" });
  const { table, faults } = await proxy(context, [resent]);
  await assert.rejects(table.put("resent", 1n, "a", { ifVersion: 1 }), { code: "outcome_unknown" });
  await table.put("resent", 1n, "a");
  faults.push(resent);
  await assert.rejects(table.put("resent", 1n, "b", { ifVersion: 0 }), { code: "version_conflict", version: 1 });
  faults.push(resent);
  await assert.rejects(table.count("resent"), { code: "invalid_request" });
});

test("after a lost answer only a version that the timeline has passed is a conflict", async (context) => {
  const { table, faults } = await proxy(context, [loseAnswer]);
  await assert.rejects(table.put("not yet", 1n, "a", { ifVersion: 1 }), { code: "outcome_unknown" });
  await assert.rejects(table.put("not yet", 1n, "a", { ifVersion: 1 }), { code: "version_conflict" });
  await table.put("not yet", 1n, "a");
  faults.push(loseAnswer);
  await assert.rejects(table.put("not yet", 1n, "b", { ifVersion: 0 }), { code: "version_conflict", version: 1 });
});

test("after a lost answer no part of a batch counts as refused", async (context) => {
  const inPart = { code: "write_many", message: "", results: [{}, { error: { code: "too_large", message: "" } }] };
  const { table } = await proxy(context, [loseAnswer, respond(500, inPart)]);
  const { errors } = await table.appendMany(["p", "q"].map((owner) => ({ owner, value: "a" }))).catch((error) => error);
  assert.deepEqual([errors[0], errors[1].code], [null, "outcome_unknown"]);
});

test("a batch that is written in part says so, whatever its retry meets", async (context) => {
  const inPart = { code: "write_many", message: "", results: [{}, { error: { code: "unavailable", message: "" } }] };
  const { table } = await proxy(context, [respond(500, inPart), respond(403, { code: "forbidden", message: "no" })]);
  const failure = await table.appendMany(["p", "q"].map((owner) => ({ owner, value: "a" }))).catch((error) => error);
  assert.deepEqual([failure.code, failure.errors[0], failure.errors[1].code], ["write_many", null, "outcome_unknown"]);
});

test("an item that is too old has an error of its own", async (context) => {
  const problem = { code: "rejected", message: "", expired_before: "9007199254740993" };
  const { table, requests } = await proxy(context, [respond(422, problem)]);
  await assert.rejects(table.put("old", 0n, "a"), { code: "expired", expiredBefore: 9007199254740993n });
  assert.equal(requests.length, 1);
});

test("what a retry can't mend is sent once", async (context) => {
  const faults = [respond(413), respond(307, {}, { Location: "/" }), respond(429, {}, { "Retry-After": "3600" })];
  const { table, requests } = await proxy(context, faults, { token: "wrong", retryMs: 600_000 });
  for (const code of ["too_large", "invalid_request", "unavailable", "unauthorized"]) {
    await assert.rejects(table.count("a"), { code });
  }
  assert.equal(requests.length, 4);
});

test("silence and a signal each end a request", async (context) => {
  const impatient = await proxy(context, [staySilent], { silenceMs: 20, retryMs: 0 });
  await assert.rejects(impatient.table.count("a"), { code: "unavailable", message: /nothing came/ });

  const { table, open } = await proxy(context, [staySilent], { silenceMs: Infinity });
  const controller = new AbortController();
  const call = table.count("a", { signal: controller.signal });
  await until(() => open.size);
  controller.abort();
  await assert.rejects(call, { name: "AbortError" });
  await until(() => !open.size);
});

test("calls share one renewal of the token, which may fail at first", async () => {
  let asked = 0;
  const renew = async () => (++asked === 1 ? "ended" : asked === 2 ? Promise.reject(new Error("down")) : token);
  const table = connect(url, { token: renew, retryMs: Infinity }).table("t", bytes);
  const reused = new Uint8Array(1);
  await Promise.all([1, 2, 3].map((byte) => table.append("renewed", reused.fill(byte))));
  assert.deepEqual((await table.timeline("renewed")).items.map((one) => one.value[0]).sort(), [1, 2, 3]);
  assert.equal(asked, 3);

  const signedOut = () => Promise.reject(new TimeTierError("forbidden", "signed out"));
  await assert.rejects(connect(url, { token: signedOut }).table("t").count("a"), { message: "signed out" });
});

test("a token is renewed although the gateway refuses it in the middle of an upload", async () => {
  const tokens = ["ended"];
  const table = connect(url, { token: () => tokens.pop() ?? token, retryMs: Infinity }).table("t", bytes);
  assert.equal(await table.put("upload", 1n, new Uint8Array(12 << 20)), 1);
});

test("a write that reached nobody says so, and why", async (context) => {
  const { address, close } = await proxy(context);
  close();
  const table = connect(address, { token, retryMs: 0 }).table("t");
  // Deno's errors have no code to tell by.
  const code = "Deno" in globalThis ? "outcome_unknown" : "unavailable";
  await assert.rejects(table.append("a", "a"), { code, message: /refused|Unable to connect/i });
  await assert.rejects(table.append("a", "a", { idempotencyKey: "used-before" }), { code: "outcome_unknown" });
  const noToken = connect(url, { token: () => Promise.reject(new Error("offline")), retryMs: 0 }).table("t");
  await assert.rejects(noToken.append("a", "a"), { code: "unavailable", message: /token.*offline/ });
});

test("a write over its limit is refused, unless an attempt may have been applied", async (context) => {
  const user = "hasty user";
  const issued = await store.issueToken(user, { tables: ["t"], verbs: ["append"], owners: [user], requestsPerS: 0.01 });
  const { table, faults } = await proxy(context, [], { token: issued.token, retryMs: 20_000 });
  const refusal = async () => {
    const error = await table.append(user, "b").catch((error) => error);
    return [error.code, error.retryAfterMs > 0];
  };
  await table.append(user, "a");
  assert.deepEqual(await refusal(), ["rate_limited", true]);
  for (const fault of [respond(502), respond(429, {}, { "Request-Resent": "true" })]) {
    faults.push(fault);
    assert.deepEqual(await refusal(), ["outcome_unknown", true]);
  }
  assert.equal(await store.table("t").count(user), 1);
});

test("the success of another server is not taken for a write's", async (context) => {
  const { table } = await proxy(context, [respond(200, { ok: true }), respond(401)], { retryMs: 0 });
  await assert.rejects(table.put("a", 1n, "a"), { code: "outcome_unknown", message: /not a gateway's/ });
  await assert.rejects(table.put("a", 1n, "a"), { code: "invalid_request", message: /its own rules/ });
});

test("a write in doubt is not repeated as another user", async (context) => {
  let user = "former";
  const renew = async () =>
    (await store.issueToken(user, { tables: ["t"], verbs: ["append"], owners: ["user"] })).token;
  const signIn: Fault = (incoming, outgoing) => {
    user = "next";
    front.store.renewToken();
    loseAnswer(incoming, outgoing);
  };
  const front = await proxy(context, [signIn], { token: renew });
  await front.table.append("user", "a");
  assert.equal(await store.table("t").count("user"), 1);
});

test("an upload is not cut at the lowest speed that a gateway accepts", async (context) => {
  const slow: Fault = (incoming, outgoing) => void setTimeout(pass, 1000, incoming, outgoing);
  const front = await proxy(context, [slow], { silenceMs: 100, retryMs: 0 });
  // The time for the write itself must not matter on a busy machine, so only the client's patience is observed.
  const started = performance.now();
  await front.table.append("slow", "x".repeat(8192)).catch(() => {});
  assert.equal(performance.now() - started >= 1000, true);
});

test("a download goes on after a break, and never mixes two values", async (context) => {
  const files = store.table("t", bytes);
  const [old, fresh] = [1, 2].map((step) => new Uint8Array(200_000).map((_, at) => step * at));
  const cutOff = (meanwhile?: () => Promise<unknown>) =>
    forward((answer, outgoing) => {
      outgoing.writeHead(answer.statusCode!, answer.headers);
      answer.once("data", async (piece: Buffer) => {
        await new Promise((resolve) => outgoing.write(piece.subarray(0, 1000), resolve));
        await (meanwhile?.() ?? files.count("broken"));
        outgoing.destroy();
      });
    });
  const ignoreRange: Fault = (incoming, outgoing) => (delete incoming.headers.range, pass(incoming, outgoing));
  const hideHeaders = forward((answer, outgoing) => answer.pipe(outgoing));
  const front = await proxy(context);
  const through = front.store.table("t", bytes);

  await files.put("broken", 1n, old!);
  front.faults.push(cutOff(), respond(502), cutOff(), ignoreRange);
  assert.deepEqual(
    await (await through.download("broken", 1n, { start: 5, end: 150_000 }))!.bytes(),
    old!.slice(5, 150_000),
  );
  front.faults.push(cutOff(() => files.put("broken", 1n, fresh!)));
  await assert.rejects((await through.download("broken", 1n))!.bytes(), { code: "version_conflict" });
  front.faults.push(cutOff(() => files.put("broken", 1n, old!)));
  assert.deepEqual((await through.get("broken", 1n))?.value, old);
  front.faults.push(hideHeaders);
  assert.deepEqual((await through.get("broken", 1n))?.value, old);
});

test("reads of many owners give the results of the groups that are up, and don't wait for the others", async (context) => {
  const error = { code: "unavailable", message: "down", retry_after_s: 0.5, group: "storage group 2" };
  const item = { timestamp: "1", id: "", version: 1, written_us: 1, value: "a" };
  const page = { items: [item], version: 1, next: null };
  const { table, requests } = await proxy(context, [
    respond(503, { ...error, results: [{ page }, { error }] }),
    respond(200, { pages: [page], more: false }),
    respond(503, { ...error, results: [{ error }, {}, { item }] }),
    respond(200, { items: [], next: null, newest: null, missing: [{ owner: "q" }, { owner_base64: "/w==" }] }),
  ]);
  const owners = ["p", "q", "r"];
  const pages = await table.timelines(owners).catch((failure) => failure);
  assert.deepEqual([pages.code, pages.group], ["unavailable", error.group]);
  assert.deepEqual(
    pages.results.map((one?: typeof page) => one?.items[0]?.value),
    ["a", undefined, "a"],
  );
  assert.deepEqual([pages.errors[0], pages.errors[1].group, pages.errors[2]], [null, error.group, null]);
  const { results } = await table.getMany(owners.map((owner) => ({ owner, timestamp: 1n }))).catch((failure) => failure);
  assert.deepEqual([results[0], results[1], results[2].value], [undefined, null, "a"]);
  const { missing } = await table.feed(owners, { partial: true });
  assert.deepEqual(missing, [{ owner: "q" }, { owner: new Uint8Array([255]) }]);
  assert.equal(requests.length, 4);
  assert.deepEqual((await table.feed(["nobody"], { partial: true })).missing, []);
});
