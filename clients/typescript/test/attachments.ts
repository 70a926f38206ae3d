import { bytes, connect } from "timetier";
import { assert, test } from "./runner.js";
import { store, url } from "./support.js";

const files = store.table("t", bytes);
const small = Uint8Array.of(0, 255, 1, 254, 2);

function streamOf(...pieces: unknown[]): ReadableStream<Uint8Array> {
  return new ReadableStream({
    pull(output) {
      const piece = pieces.shift();
      if (piece instanceof Error) output.error(piece);
      else if (piece) output.enqueue(piece as Uint8Array);
      else output.close();
    },
  });
}

test("blobs, buffers and streams go in and out as they are", async () => {
  const sources = [
    new Blob([small]),
    new File([small], "a"),
    small.slice().buffer,
    streamOf(small.slice(0, 2), small.slice(2)),
  ];
  for (const source of sources) {
    const { timestamp, id, version } = await files.append("sources", source);
    const item = await files.get("sources", timestamp, { id });
    assert.deepEqual([item?.value, item?.version], [small, version]);
    assert.deepEqual(item, (await files.timeline("sources")).items[0]);
  }
  await files.put("copies", 0n, small);
  const open = async () => (await files.download("copies", 0n))!;
  for (const copy of [
    await (await open()).blob("image/png"),
    await (await open()).arrayBuffer(),
    (await open()).stream(),
  ]) {
    await files.put("copies", 1n, copy);
    assert.deepEqual((await files.pop("copies", 1n))?.value, small);
  }
  await files.put("copies", 1n, new Blob([]));
  assert.deepEqual((await files.get("copies", 1n))?.value, new Uint8Array());
});

test("a download has the range that was asked for", async () => {
  const value = new Uint8Array(3 << 20).map((_, at) => at % 251);
  await files.put("ranges", 1n, value);
  for (const [start, end] of [
    [0, 1],
    [2_000_000, 2_000_100],
    [value.length - 3, undefined],
    [value.length - 3, 2 ** 40],
  ]) {
    const found = (await files.download("ranges", 1n, { start, end }))!;
    assert.deepEqual([found.size, await found.bytes()], [value.length, value.slice(start, end)]);
    await assert.rejects(found.bytes(), { code: "invalid_request" });
  }
  assert.equal(await files.download("ranges", 2n), null);
  await assert.rejects(files.download("ranges", 1n, { start: value.length }), { code: "bad_range" });
  await assert.rejects(files.download("ranges", 1n, { start: 2, end: 2 }), { code: "invalid_request" });
});

test("a source that fails writes nothing, and says so", async () => {
  await assert.rejects(files.append("no", streamOf(small, new Error("unplugged"))), {
    code: "invalid_request",
    message: /unplugged/,
  });
  await assert.rejects(files.append("no", streamOf("text")), { code: "invalid_request" });
  const endless = new ReadableStream({ pull: (output) => output.enqueue(new Uint8Array(8 << 20)) });
  await assert.rejects(files.append("no", endless), { code: "too_large" });
  // @ts-expect-error
  await assert.rejects(store.table("t").append("no", new Blob([small])), { code: "invalid_request" });
  const issued = await store.issueToken("ann", {
    tables: ["t"],
    verbs: ["append"],
    owners: ["no"],
    maxValueBytes: 4,
    requestsPerS: 9,
  });
  await assert.rejects(connect(url, issued).table("t", bytes).append("no", small), { code: "too_large", limit: 4 });
  assert.equal(await files.count("no"), 0);
});

test("a link gives the value to anybody", async () => {
  const item = { owner: "linked", ...(await files.append("linked", small)) };
  const options = { contentType: "audio/webm;codecs=opus", filename: "voice.webm", bytesPerS: 1e6 };
  const response = await fetch((await store.issueLink("t", item, options)).url);
  assert.equal(response.headers.get("Content-Disposition"), 'attachment; filename="voice.webm"');
  assert.deepEqual(
    [response.headers.get("Content-Type"), new Uint8Array(await response.arrayBuffer())],
    [options.contentType, small],
  );
});
