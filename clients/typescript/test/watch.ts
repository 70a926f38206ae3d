import { connect, RESTART } from "timetier";
import { assert, test } from "./runner.js";
import { brief, table, take, token, url } from "./support.js";

test("a watch yields every kind of change, and another goes on from its marks", async () => {
  const owner = Uint8Array.of(200);
  const watch = await table.watch(owner);
  await table.put(owner, 2n ** 53n + 1n, "a\n\ndata: b");
  assert.deepEqual(brief(await take(watch, 1)), ["a\n\ndata: b"]);
  await table.delete(owner, 2n ** 53n + 1n);
  assert.deepEqual(await take(watch, 1), [
    { kind: "delete", owner, version: 2, isLast: true, timestamp: 2n ** 53n + 1n, id: "" },
  ]);
  watch.close();
  await table.deleteRange(owner, { before: 9n });
  const resumed = await table.watch(owner, { after: watch.marks });
  const [range] = await take(resumed, 1);
  assert.deepEqual(range?.kind === "clear_range" && range.end, { timestamp: 9n, id: "" });
  await table.deleteTimeline(owner);
  assert.deepEqual(brief(await take(resumed, 1)), ["clear"]);
  resumed.close();
});

test("a restart can be bounded, and has no mark until it is whole", async () => {
  await table.appendMany([..."abcde"].map((value) => ({ owner: "long", value })));
  const watch = await table.watch("long", { after: 99, restartLimit: 2 });
  assert.deepEqual([brief(await take(watch, 2)), watch.marks], [["restart", "e"], [RESTART]]);
  assert.deepEqual(brief(await take(watch, 1)), ["d"]);
  assert.match(watch.marks.join(), /^1@/);
  watch.close();
});

test("a watch that resumes beyond the log gets the newer items, in order", async () => {
  await table.append("far", "old");
  const values = Array.from({ length: 600 }, (_, at) => `${at}`);
  for (const value of values) await table.append("far", value);
  const watch = await table.watch("far", { after: 1 });
  assert.deepEqual(brief(await take(watch, values.length).finally(watch.close)), values);
});

test("wherever a stream breaks, nothing is missed or doubled", async () => {
  const values = ["ж", "😀", "c", "d", "e", "f"];
  for (const at of [0, 2, 4])
    await table.appendMany(values.slice(at, at + 2).map((value) => ({ owner: "cut", value })));
  const follow = async (left: number) => {
    // Byte by byte, and the first connection ends after `left` of them.
    const transform: TransformerTransformCallback<Uint8Array, Uint8Array> = (chunk, output) => {
      for (const byte of chunk) {
        if (left-- === 0) return output.terminate();
        output.enqueue(Uint8Array.of(byte));
      }
    };
    const breaking = async (url: string, init: RequestInit) =>
      new Response((await fetch(url, init)).body!.pipeThrough(new TransformStream({ transform })));
    const watch = await connect(url, { token, fetch: breaking, retryMs: Infinity })
      .table("t")
      .watch("cut", { after: 0 });
    assert.deepEqual(brief(await take(watch, values.length).finally(watch.close)), values);
  };
  await Promise.all(Array.from({ length: 30 }, (_, at) => follow(37 * at)));
});

test("a dropped event is ignored, a silent stream is replaced, and a problem ends the watch", async () => {
  const start = 'event: start\ndata: {"cluster":"c","owners":[{"owner":"a","after":"0@c"}]}\n\n:\n';
  const streams = [
    `${start}data: [{"kind":"clear","owner":"a","version":1,"is_last":true}]\nevent: dropped\n\n`,
    `${start}event: problem\ndata: {"code":"corrupt","message":"damaged"}\n\n`,
  ];
  const fetch = async () =>
    new Response(new ReadableStream({ start: (body) => body.enqueue(new TextEncoder().encode(streams.shift())) }));
  const watch = await connect(url, { token, fetch, silenceMs: 20 }).table("t").watch("a");
  await assert.rejects(watch.next(), { code: "corrupt" });
});
