// What the client sends and keeps open, as a proxy sees it.

import { connect } from "timetier";
import { proxy, respond } from "./proxy.js";
import { assert, test } from "./runner.js";
import { all, brief, store, table, take, until, url, valuesOf } from "./support.js";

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

test("a watch survives a 502 and a renewed token", async (context) => {
  const owners = ["busy", "quiet"];
  const [tokens, statuses]: [string[], unknown[]] = [[], []];
  const renew = async () => {
    if (tokens.length) await table.append("busy", "without a token");
    tokens.push((await store.issueToken("viewer", { tables: ["t"], verbs: ["read"], owners })).token);
    return tokens.at(-1)!;
  };
  const front = await proxy(context, [], { token: renew, retryMs: 0 });
  await table.append("quiet", "too early");
  const watch = await front.table.watch(owners, { onStatus: (error) => statuses.push(error?.code) });
  context.after(watch.close);
  await table.appendMany([..."abc"].map((value) => ({ owner: "busy", value })));
  assert.deepEqual(brief(await take(watch, 1)), ["a"]);

  front.faults.push(respond(502), respond(502));
  front.cut();
  await table.append("quiet", "without a connection");
  assert.deepEqual(brief(await take(watch, 3)), ["b", "c", "without a connection"]);
  assert.deepEqual(statuses, [undefined, "unavailable", "unavailable", "unavailable", undefined]);

  const fixed = await connect(url, { token: tokens[0]! }).table("t").watch("quiet");
  await store.revokeSubject("viewer");
  await assert.rejects(fixed.next(), { code: "unauthorized" });
  assert.deepEqual(brief(await take(watch, 1)), ["without a token"]);
  await table.append("quiet", "last");
  assert.deepEqual([brief(await take(watch, 1)), tokens.length], [["last"], 2]);
});

test("however a watch ends, its connection does", async (context) => {
  const { table, open } = await proxy(context);
  await table.append("ends", "a");
  for await (const _ of await table.watch("ends", { after: 0 })) break;
  (await table.watch("ends")).close();

  const watch = await table.watch("ends");
  const waiting = all(watch);
  watch.close();
  assert.deepEqual(await waiting, []);

  const controller = new AbortController();
  const aborted = all(await table.watch("ends", { signal: controller.signal }));
  controller.abort();
  await assert.rejects(aborted, { name: "AbortError" });
  await until(() => !open.size);
});
