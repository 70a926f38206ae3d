import assert from "node:assert/strict";
import { test } from "node:test";
import { bytes, connect, json, keyOf, type Warning } from "timetier";
import { all, proxy, store, table, token, url, valuesOf } from "./support.js";

test("timestamps, names and values stay exact", async () => {
  const raw = store.table("t", bytes);
  const [owner, id] = [Uint8Array.of(255, 47), Uint8Array.of(0, 254)];
  const value = Uint8Array.from({ length: 256 }, (_, at) => at);
  const times = [2n ** 63n - 1n, 2n ** 53n + 1n, -1n, -2n, -(2n ** 63n)];
  for (const timestamp of times) await raw.put(owner, timestamp, value, { id });
  const { items } = await raw.feed([owner]);
  assert.deepEqual(
    items.map((one) => [one.owner, one.timestamp, one.id, one.value]),
    times.map((at) => [owner, at, id, value]),
  );
  assert.deepEqual(items.map(keyOf), items.map(keyOf).sort().reverse());
  await raw.putMany(items.map((one) => ({ ...one, owner: "exact" }))); // Python reads these

  for (const name of ["..", "-", "a/b?c=d&e+f #%41", "\ufeffж😀"]) {
    const { timestamp, id } = await table.append(name, name);
    assert.equal((await table.get(name, timestamp, { id }))?.value, name);
    assert.deepEqual(
      (await table.feed([name])).items.map((one) => one.owner),
      [name],
    );
  }
  await table.put("date", new Date(1_700_000_000_123), "");
  assert.equal((await table.get("date", "2023-11-14T23:13:20.123+01:00"))?.timestamp, 1_700_000_000_123_000n);
});

test("each kind of write, with its conditions", async () => {
  const owner = "writes";
  const version = await table.put(owner, 1n, "a", { ifVersion: 0 });
  await assert.rejects(table.append(owner, "b", { ifVersion: 0 }), { code: "version_conflict", version });
  await assert.rejects(table.put(owner, 1n, "b", { ifAbsent: true }), { code: "item_exists" });
  assert.deepEqual(valuesOf([await table.pop(owner, 1n), await table.pop(owner, 1n)]), ["a", null]);
  await table.putMany([1n, 2n, 3n, 4n, 5n].map((timestamp) => ({ owner, timestamp, value: `${timestamp}` })));
  await table.delete(owner, 1n);
  await table.deleteMany([{ owner, timestamp: 2n }]);
  await table.deleteRange(owner, { after: 3n, before: 5n });
  assert.deepEqual(valuesOf((await table.timeline(owner)).items), ["5", "3"]);
  const { appended } = await table.apply(owner, [{ op: "clear" }, { op: "append", value: "x" }]);
  appended.push(...(await table.appendMany([{ owner, value: "y" }], { keepLast: 1 })));
  assert.deepEqual(valuesOf(await table.getMany(appended.map((one) => ({ owner, ...one })))), [null, "y"]);
  await table.deleteTimeline(owner);
  assert.equal(await table.count(owner), 0);
});

test("iterators read page after page, and only as far as they are asked", async (context) => {
  const { table, requests } = await proxy(context);
  const [owners, ids, pageSize] = [["paged/a", "paged/b", "paged/c"], [..."01234"], 2];
  await table.putMany(owners.flatMap((owner) => ids.map((id) => ({ owner, timestamp: 7n, id, value: id }))));
  for await (const item of table.iterate("paged/a", { pageSize })) if (item.value === "3") break;
  assert.equal(requests.length, 2);
  assert.deepEqual(valuesOf(await all(table.iterate("paged/a", { pageSize }))), [..."43210"]);
  assert.deepEqual(valuesOf(await all(table.iterate("paged/a", { pageSize, oldestFirst: true }))), ids);
  assert.deepEqual(valuesOf(await all(table.iterateFeed(owners, { pageSize }))), [..."444333222111000"]);
  assert.deepEqual((await all(table.owners({ prefix: "paged/", pageSize }))).map((one) => one.owner).sort(), owners);
});

test("results that take several responses come whole", async (context) => {
  const { table, requests } = await proxy(context);
  const value = "€".repeat(3 << 20);
  await table.put("large", 1n, value);
  const items = await table.getMany([1n, 2n, 1n].map((timestamp) => ({ owner: "large", timestamp })));
  assert.deepEqual(
    items.map((item) => item?.value === value),
    [true, false, true],
  );
  const pages = await table.timelines(["large", "large", "nobody"]);
  assert.deepEqual(
    pages.map((page) => page.items[0]?.value === value),
    [true, true, false],
  );
  assert.equal(requests.length, 5);
});

test("a value that can't be decoded fails only where it is read", async () => {
  const typed = store.table("t", json<{ n: number }>());
  await typed.append("json", { n: 1 });
  await table.append("json", "{");
  const [bad, good] = (await typed.feed(["json"])).items;
  assert.equal(good?.value.n, 1);
  assert.throws(() => bad?.value, SyntaxError);
});

test("mistakes are refused, by the types and without them", async () => {
  await table.put("kept", 1n, "a");
  const mistakes = [
    // @ts-expect-error
    () => table.put("kept", Date.now(), "a"),
    // @ts-expect-error
    () => table.append("kept", { n: 1 }),
    // @ts-expect-error
    () => table.deleteRange("kept", { after: 0n, befor: 1n }),
    // @ts-expect-error
    () => table.deleteTimeline(undefined),
    // @ts-expect-error
    () => table.watch("kept", { afer: 0 }),
    () => table.watch(["kept", "other"], { after: [0] }),
    () => table.delete("kept", ".."),
    () => table.append("\ud800", "a"),
    () => table.append("kept", "a", { idempotencyKey: "ж" }),
    ...[NaN, { n: [Infinity] }, -Infinity, new Set([1]), { m: new Map([[1, 2]]) }].map(
      (value) => () => store.table("t", json()).append("kept", value),
    ),
    async () => store.table(".."),
    async () => connect(`${url}?a=b`, { token }),
    async () => connect(url, { token: "" }),
  ];
  for (const mistake of mistakes) await assert.rejects(mistake, { code: "invalid_request" }, String(mistake));
  assert.equal(await table.count("kept"), 1);
});

test("warnings are passed on", async () => {
  const warnings: Warning[] = [];
  await connect(url, { token, onWarning: (one) => warnings.push(one) })
    .table("t")
    .put("ms", 1_700_000_000_000n, "a");
  assert.deepEqual(
    warnings.map((one) => one.code),
    ["other_unit"],
  );
});

test("an issued token has the rights that were asked for", async () => {
  const issued = await store.issueToken("ann", { verbs: ["append"], prefix: "ann/", authorField: "by" });
  assert(issued.expires > new Date());
  const own = connect(url, issued).table("t", json());
  await own.append("ann/notes", { by: "ann" });
  await assert.rejects(own.append("ann/notes", { by: "bob" }), { code: "forbidden" });
  await assert.rejects(own.append("bob/notes", { by: "ann" }), { code: "forbidden" });
  await assert.rejects(own.count("ann/notes"), { code: "forbidden" });
});
