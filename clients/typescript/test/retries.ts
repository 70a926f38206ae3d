import assert from "node:assert/strict";
import { test } from "node:test";
import { bytes, connect, TimeTierError } from "timetier";
import { loseAnswer, proxy, replaceAnswer, respond, staySilent, token, until, url } from "./support.js";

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

test("after a lost answer only a version that the timeline has passed is a conflict", async (context) => {
  const { table, faults } = await proxy(context, [loseAnswer]);
  await assert.rejects(table.put("ahead", 1n, "a", { ifVersion: 1 }), { code: "outcome_unknown" });
  await assert.rejects(table.put("ahead", 1n, "a", { ifVersion: 1 }), { code: "version_conflict" });
  await table.put("ahead", 1n, "a");
  faults.push(loseAnswer);
  await assert.rejects(table.put("ahead", 1n, "b", { ifVersion: 0 }), { code: "version_conflict", version: 1 });
});

test("after a lost answer no part of a batch counts as refused", async (context) => {
  const inPart = { code: "write_many", message: "", results: [{}, { error: { code: "too_large", message: "" } }] };
  const { table } = await proxy(context, [loseAnswer, respond(500, inPart)]);
  const { errors } = await table.appendMany(["p", "q"].map((owner) => ({ owner, value: "a" }))).catch((error) => error);
  assert.deepEqual([errors[0], errors[1].code], [null, "outcome_unknown"]);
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
