import { bytes, connect, fromJSON, json, keyOf, type OnceKey, type Page, type Warning } from "timetier";
import { assert, test } from "./runner.js";
import { all, brief, store, table, take, token, url, valuesOf } from "./support.js";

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

test("a mark is a condition", async () => {
  const cluster = await store.clusterId();
  const version = await table.put("marked", 1n, "a");
  const ifVersion = `${version}@${cluster}`;
  assert.equal(await table.put("marked", 1n, "c", { ifVersion }), version + 1);
  await assert.rejects(table.put("marked", 1n, "d", { ifVersion }), { code: "version_conflict", version: version + 1 });
  assert.equal((await table.get("marked", 1n))?.value, "c");
});

test("a mistyped year misdates no append, and its deletion needs its id", async () => {
  const [owner, timestamp] = ["mistakes", "2099-01-15"];
  await table.put(owner, timestamp, "a", { id: "typo" });
  assert.equal((await table.append(owner, "b")).timestamp < BigInt(Date.now() + 60_000) * 1_000n, true);
  const misses = { code: "invalid_request", message: /has items with an id/ };
  await assert.rejects(table.delete(owner, timestamp), misses);
  await assert.rejects(table.deleteMany([{ owner, timestamp }]), misses);
  await assert.rejects(table.apply(owner, [{ op: "delete", timestamp }]), misses);
  await table.delete(owner, timestamp, { id: "" });
  await table.deleteMany([{ owner, timestamp, id: "" }]);
  await table.apply(owner, [{ op: "delete", timestamp, id: "" }]);
  await table.delete(owner, timestamp, { id: "typo" });
  assert.equal((await table.append(owner, "b")).version, 7);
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

test("an owner is erased in all tables, also a second time", async () => {
  const owner = "../leaver";
  assert.deepEqual(await store.eraseOwner(owner), {});
  await table.append(owner, "a");
  assert.deepEqual([await store.eraseOwner(owner), await store.eraseOwner(owner)], [{ t: 1 }, { t: 0 }]);
  assert.equal(await table.count(owner), 0);
});

test("the names of the tables are listed", async () => {
  await table.append("named", "a");
  const names = await store.tableNames();
  assert.deepEqual([names.includes("t"), names], [true, [...names].sort()]);
});

test("an owner that is a number needs tables", async () => {
  await assert.rejects(store.eraseOwner("4242"), { code: "invalid_request" });
  assert.deepEqual(await store.eraseOwner("4242", { tables: "all" }), {});
});

test("a bad item fails only its timeline, and is named", async () => {
  const seconds = 1_700_000_000n;
  const items = [
    { owner: "sound device", timestamp: 1n, value: "a" },
    { owner: "rebooted", timestamp: 1n, value: "a" },
    { owner: "rebooted", timestamp: seconds, id: "x", value: "a" },
  ];
  const { code, errors } = await table.putMany(items).catch((error) => error);
  const item = { owner: "rebooted", timestamp: seconds, id: "x", index: 2 };
  assert.deepEqual([code, errors[0], { ...errors[1].item }, { ...errors[2].item }], ["write_many", null, item, item]);
  assert.deepEqual([await table.count("sound device"), await table.count("rebooted")], [1, 0]);
  assert.equal((await table.putMany(items, { anyUnit: true })).length, 3);
  await assert.rejects(table.delete("rebooted", seconds), { code: "invalid_request" });
  await table.delete("rebooted", seconds, { id: "" });
});

test("an erasure takes a table that was opened, but never written", async () => {
  await assert.rejects(store.eraseOwner("nobody", { tables: ["t", "unwritten"] }), { code: "invalid_request" });
  store.table("unwritten");
  assert.deepEqual(await store.eraseOwner("nobody", { tables: ["t", "unwritten"] }), { items: {}, kept: {} });
});

test("an erasure in chosen tables names the others", async () => {
  const owner = "leaving customer";
  for (const name of ["t", "chat"]) await store.table(name).append(owner, "{}");
  for (const options of [{ tables: [] }, { tables: "t" }, { table: "t" }, ["t"], { tables: ["t", "nots"] }]) {
    await assert.rejects(store.eraseOwner(owner, options as object), { code: "invalid_request" });
  }
  assert.deepEqual(await store.eraseOwner(owner, { tables: ["t"] }), { items: { t: 1 }, kept: { chat: 1 } });
  assert.deepEqual(await store.eraseOwner(owner, { tables: ["t", "chat"] }), { items: { t: 0, chat: 1 }, kept: {} });
});

test("a value that can't be decoded fails only where it is read", async () => {
  const typed = store.table("t", json<{ n: number }>());
  await typed.append("json", { n: 1 });
  await table.append("json", "{");
  const [bad, good] = (await typed.feed(["json"])).items;
  assert.equal(good?.value.n, 1);
  await assert.rejects(async () => bad?.value, { name: "SyntaxError" });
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
    ...[NaN, { n: [Infinity] }, -Infinity, new Set([1]), { m: new Map([[1, 2]]) }, undefined, 1n, [new Blob([])]].map(
      (value) => () => store.table("t", json()).append("kept", value),
    ),
    async () => store.table(".."),
    async () => connect(`${url}?a=b`, { token }),
    async () => connect(url, { token: "" }),
  ];
  for (const mistake of mistakes) await assert.rejects(mistake, { code: "invalid_request" }, String(mistake));
  assert.equal(await table.count("kept"), 1);
});

test("aggregates are exact, counts stop, and pages have a lower bound", async () => {
  const [sales, owner] = [store.table("t", json()), "sales"];
  const times = ["2024-03-30T23:30Z", "2024-03-31T21:30Z", "2024-03-31T22:30Z"];
  await sales.putMany(times.map((timestamp) => ({ owner, timestamp, value: { price: "0.10", start: 2 ** 52 } })));
  const days = await sales.aggregate(owner, { every: "day", zone: "Europe/Berlin", fields: ["price", "start"] });
  assert.deepEqual(
    days.map((day) => [day.owner, day.start, day.count, day.fields.price.sum, day.fields.start.sum]),
    [
      [owner, 1_711_839_600_000_000n, 2, "0.20", "9007199254740992"],
      [owner, 1_711_922_400_000_000n, 1, "0.10", 2 ** 52],
    ],
  );
  const whole = await sales.aggregate([owner, "nobody"], { since: times[1]! });
  assert.deepEqual(whole, [{ owner, start: null, count: 2, fields: {} }]);
  assert.deepEqual(fromJSON(JSON.parse(JSON.stringify([days, whole]))), [days, whole]);
  assert.equal(await sales.count(owner, { limit: 2 }), 2);
  const pages = await sales.timelines([owner, owner], { since: [times[2]!, null] });
  assert.deepEqual(
    pages.map((page) => page.items.length),
    [1, 3],
  );

  await sales.put(owner, 5n, { price: true });
  await assert.rejects(() => sales.aggregate(owner, { fields: ["price"] }), { code: "bad_value" });
  const [counted] = await sales.aggregate(owner, { every: 2n ** 62n, fields: ["price"], badValues: "return" });
  assert.deepEqual(counted?.fields.price, { count: 3, min: "0.10", max: "0.10", sum: "0.30", last: "0.10", bad: 1 });
});

test("days add up, and mistaken times are refused", async () => {
  const [table, owner, ms] = [store.table("t"), "days", 1_700_000_000_000n];
  await table.putMany(["2024-01-01", "2024-01-02"].map((day) => ({ owner, timestamp: day, value: day })));
  assert.equal(await table.count(owner, { since: "2024-01-01", before: "2024-01-02" }), 1);
  assert.equal(await table.count(owner, { since: new Date("2024-01-02"), before: null }), 1);
  const [newest] = (await table.feed([owner])).items;
  assert.deepEqual(valuesOf((await table.feed([owner], { since: newest! })).items), ["2024-01-02"]);
  const mistakes = [
    () => table.put(owner, ms, "a"),
    () => table.put(owner, "2024-01-01T09:30", "a"),
    () => table.count(owner, { since: ms }),
    () => table.delete(owner, ms),
    () => table.deleteRange(owner, { after: "2024-01-01" }),
  ];
  for (const mistake of mistakes) await assert.rejects(mistake, { code: "invalid_request" }, String(mistake));
  await table.put(owner, ms, "a copy", { anyUnit: true });
  await table.delete(owner, ms, { id: "" });
  await table.apply(owner, [{ op: "delete_range", since: "2024-01-02" }]);
  assert.deepEqual(valuesOf((await table.timeline(owner)).items), ["2024-01-01"]);
});

/** Adds a warning to each answer, as a gateway of another release may. */
const warningFetch = async (url: string, init: RequestInit) => {
  const answer = (await (await fetch(url, init)).json()) as object;
  const body = JSON.stringify({ ...answer, warnings: [{ code: "later", message: "of a later release" }] });
  return new Response(body, { headers: { "Content-Type": "application/json" } });
};

test("warnings are passed on", async () => {
  const warnings: Warning[] = [];
  await connect(url, { token, fetch: warningFetch, onWarning: (one) => warnings.push(one) })
    .table("t")
    .append("warned first", "a");
  assert.deepEqual(
    warnings.map((one) => one.code),
    ["later"],
  );
});

test("an append passes over a reminder", async () => {
  await table.put("ahead", new Date(Date.now() + 30 * 86_400_000), "reminder");
  await table.append("ahead", "now", { keepLast: 1 });
  assert.deepEqual(valuesOf((await table.timeline("ahead")).items), ["reminder", "now"]);
});

test("an issued token has the rights that were asked for", async () => {
  const issued = await store.issueToken("ann", { tables: ["t"], verbs: ["append"], prefix: "ann/", authorField: "by" });
  assert.equal(issued.expires > new Date(), true);
  const own = connect(url, issued).table("t", json());
  await own.append("ann/notes", { by: "ann" });
  await assert.rejects(own.append("ann/notes", { by: "bob" }), { code: "forbidden" });
  await assert.rejects(own.append("bob/notes", { by: "ann" }), { code: "forbidden" });
  await assert.rejects(own.count("ann/notes"), { code: "forbidden" });
});

test("an item is a bound, also among those of one instant, and null is none", async () => {
  const ids = ["", Uint8Array.of(0), Uint8Array.of(0, 255, 251), "z"];
  const put = (owner: string) => ids.map((id, at) => ({ owner, timestamp: -5n, id, value: `${at}` }));
  await table.putMany([...put("bound/a"), ...put("bound/b")]);
  const { items, next } = await table.timeline("bound/a", { before: null, after: null });
  for (const [at, item] of items.entries()) {
    assert.deepEqual((await table.timeline("bound/a", { before: item })).items, items.slice(at + 1));
    assert.equal(await table.count("bound/a", { after: item, before: next }), at);
  }
  const owners = ["bound/a", "bound/b"];
  const feed = (await table.feed(owners, { before: null })).items;
  for (const [at, item] of feed.entries()) {
    assert.deepEqual(await all(table.iterateFeed(owners, { before: item, pageSize: 3 })), feed.slice(at + 1));
    assert.deepEqual((await table.feed(owners, { after: item })).items, feed.slice(0, at));
  }
  await table.deleteRange("bound/a", { after: items[1] });
  await table.apply("bound/a", [{ op: "delete_range", before: items[2] }]);
  assert.deepEqual(valuesOf((await table.timeline("bound/a")).items), ["2", "1"]);
  await assert.rejects(table.deleteRange("bound/a", { before: null }), { code: "invalid_request" });
});

test("results can be turned into JSON and back", async () => {
  const [raw, owner] = [store.table("t", bytes), Uint8Array.of(254)];
  const watch = await raw.watch(owner);
  const value = { timestamp: "not ours", idBase64: "!", valueError: 1 };
  const results = [
    await raw.put(owner, 1_700_000_000_000_001n, Uint8Array.of(255), { id: owner }),
    await raw.apply(owner, [
      { op: "append", value: owner },
      { op: "delete_range", before: 7n },
    ]),
    await store.table("t", json()).append("plain", value),
    await store.table("t", json()).timelines(["plain"]),
    await raw.feed([owner]),
    await raw.getMany([{ owner, timestamp: 0n }]),
    await raw.get(owner, 1_700_000_000_000_001n, { id: owner }),
    await all(raw.owners({ prefix: owner })),
    await take(watch, 3).finally(watch.close),
    await store.issueToken("ann", { tables: ["t"], verbs: ["read"], owners: [] }),
  ];
  const text = JSON.stringify(results);
  assert.deepEqual(fromJSON(JSON.parse(text)), results);
  assert.equal(JSON.stringify(fromJSON(JSON.parse(text))), text);
  const bad = fromJSON<Page<string>>(JSON.parse(JSON.stringify(await table.timeline(owner))));
  await assert.rejects(async () => bad.items[0]!.value, { name: "Error" });
});

test("a new room works at once, and a new user is not served as the former one", async () => {
  let [user, asked] = ["first", 0];
  const rooms: Record<string, string[]> = { first: [], second: ["room/both"] };
  const renew = async () =>
    (asked++, (await store.issueToken(user, { tables: ["t"], verbs: ["read"], owners: rooms[user]! })).token);
  const own = connect(url, { token: renew, retryMs: 0 });
  const mine = own.table("t");
  await assert.rejects(mine.count("room/own"), { code: "forbidden", message: /no owner/ });
  rooms.first!.push("room/own", "room/both");
  assert.deepEqual([await Promise.all([mine.count("room/own"), mine.count("room/own")]), asked], [[0, 0], 3]);

  const [secret, shared] = [await mine.watch("room/own"), await mine.watch("room/both")];
  const ended = assert.rejects(secret.next(), { code: "forbidden" });
  user = "second";
  own.renewToken();
  await table.appendMany(["room/own", "room/both"].map((owner) => ({ owner, value: "hi" })));
  await assert.rejects(mine.count("room/own"), { code: "forbidden" });
  await ended;
  assert.deepEqual(brief(await take(shared, 1).finally(shared.close)), ["hi"]);
  assert.equal(JSON.stringify(store).includes(token), false);
});

test("a fetch without streams serves all calls, and a watch says what it lacks", async () => {
  for (const hasBytes of [true, false]) {
    const plain = async (url: string, init: RequestInit) => {
      const response = await fetch(url, init);
      const { ok, status, headers } = response;
      const arrayBuffer = hasBytes ? () => response.arrayBuffer() : undefined;
      return { ok, status, headers, arrayBuffer, text: () => response.text() } as Response;
    };
    const phone = connect(url, { token, fetch: plain }).table("t");
    const { timestamp, id } = await phone.append("phone", "hi");
    assert.equal((await phone.get("phone", timestamp, { id }))?.value, "hi");
    await assert.rejects(phone.watch("phone"), { code: "invalid_request", message: /`body` stream/ });
  }
});

test("a write does not fail by its warning, nor by text that was cut within an emoji", async () => {
  const onWarning = () => {
    throw new Error("expected");
  };
  const warned = connect(url, { token, fetch: warningFetch, onWarning }).table("t");
  assert.equal((await warned.append("warned", "b")).version, 1);
  const issued = await store.issueToken("ann", {
    tables: ["t"],
    verbs: ["append", "read"],
    owners: ["emoji"],
    authorField: "by",
  });
  const [own, value] = [connect(url, issued).table("t", json()), { by: "ann", text: "hi 😀".slice(0, 4) }];
  await own.append("emoji", value);
  assert.deepEqual(valuesOf((await own.timeline("emoji")).items), [value]);
});

test("changes names owners, and waits for the next one", async () => {
  await table.append("told", "first");
  const told: unknown[] = [];
  let page = await table.changes();
  assert.equal(page.restart, true);
  for (; ; page = await table.changes(page.cursor)) {
    told.push(...page.changed.map((one) => one.owner));
    if (!page.more) break;
  }
  assert.equal(told.includes("told"), true);

  const impatient = connect(url, { token, silenceMs: 4_000 }).table("t");
  setTimeout(() => table.append("told", "second"), 50);
  do page = await impatient.changes(page.cursor, { waitMs: Infinity });
  while (!page.changed.some((one) => one.owner === "told" && one.version === 2));
  await assert.rejects(table.changes(null, { waitMs: NaN }), { code: "invalid_request" });
});

test("a key writes once to a timeline", async () => {
  const idempotencyKey = "payment/1";
  const first = await table.append("payer", "25", { idempotencyKey, ifVersion: 0 });
  assert.deepEqual(await table.append("payer", "25", { idempotencyKey, ifVersion: first.version }), first);
  await assert.rejects(table.append("payer", "26", { idempotencyKey }), { code: "key_reused", version: 1 });
  assert.equal(await table.count("payer"), 1);
});

test("a key with once stands for the write, whatever its content", async () => {
  const idempotencyKey: OnceKey = { once: "reply/1" };
  const first = await table.append("replier", "first", { idempotencyKey });
  assert.equal(idempotencyKey.differed, false);
  assert.equal((await table.append("replier", "second", { idempotencyKey })).version, first.version);
  assert.deepEqual([idempotencyKey.differed, valuesOf((await table.timeline("replier")).items)], [true, ["first"]]);
});
