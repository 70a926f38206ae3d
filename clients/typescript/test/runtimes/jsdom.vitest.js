// The client's tests under Vitest with jsdom, where several realms meet. And a store in Vue's state.
// @vitest-environment jsdom

import { bytes } from "timetier";
import { expect, test } from "vitest";
import { ref } from "vue";
import "./build/with-sockets.js";
import { tests } from "./build/runner.js";
import { store } from "./build/support.js";

for (const [name, run] of tests) test(name, run);

test("a store, its tables, watches and downloads work behind Vue's proxies", async () => {
  const state = ref({ store, table: store.table("t", bytes) }).value;
  state.watch = await state.table.watch("vue");
  await state.table.put("vue", 1n, new Blob(["hi"]));
  state.page = await state.store.table("t").timeline("vue");
  state.download = await state.table.download("vue", 1n);
  expect(JSON.parse(JSON.stringify(state.page)).items[0]).toMatchObject({ timestamp: "1", value: "hi" });
  expect([...(await state.download.bytes())]).toEqual([104, 105]);
  expect(await state.table.count("vue", { before: state.page.items[0] })).toBe(0);
  state.store.renewToken();
  for await (const change of state.watch) {
    expect(change.kind).toBe("put");
    break;
  }
});
