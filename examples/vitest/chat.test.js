import { connect, json } from "timetier";
import { expect, inject, test } from "vitest";

const { url, token } = inject("gateway");
const store = connect(url, { token });

test("a member writes only under her own name", async () => {
  const issued = await store.issueToken("ann", {
    tables: ["chat"],
    verbs: ["append"],
    owners: ["lobby"],
    authorField: "author",
  });
  const chat = connect(url, issued).table("chat", json());
  await chat.append("lobby", { author: "ann", text: "hi" });
  await expect(chat.append("lobby", { author: "bob", text: "hi" })).rejects.toMatchObject({ code: "forbidden" });
  expect(await store.table("chat").count("lobby")).toBe(1);
});
