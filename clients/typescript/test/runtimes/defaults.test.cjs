// Jest without any configuration: CommonJS, in a realm of its own.

const { bytes, connect, json, TimeTierError } = require("timetier");

test("values, names and times stay what they are", async () => {
  const store = connect(process.env.TIMETIER_URL, { token: process.env.TIMETIER_TOKEN });
  const chat = store.table("t", json());
  await chat.put("lobby", new Date(1_700_000_000_000), { text: "hi" });
  await store.table("t", bytes).append("lobby", Buffer.from("[]"));
  const { items } = await chat.feed(["lobby"]);
  expect(items.map((one) => [one.owner, one.value])).toEqual([
    ["lobby", []],
    ["lobby", { text: "hi" }],
  ]);
  await expect(chat.append("lobby", {}, { ifVersion: 0 })).rejects.toBeInstanceOf(TimeTierError);
}, 120_000);
