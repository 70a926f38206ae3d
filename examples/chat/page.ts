// The chat in the browser: one watch shows the room, and each message is one append. See server.ts for how to run it.

import { bytes, connect, json, keyOf, RESTART, TimeTierError, type Change, type Item, type Table } from "timetier";

const ROOM = "lobby";
const SHOWN = 100;

interface Message {
  author: string;
  text: string;
  /** Where a picture is in the table "pictures", in the timeline of the author. */
  picture?: object;
}

const element = <T extends HTMLElement>(id: string) => document.getElementById(id) as T;
const [joinForm, sendForm, list, status, problem] = ["join", "send", "messages", "status", "problem"].map(element);
const [nameInput, textInput, fileInput] = ["name", "text", "file"].map(element<HTMLInputElement>);

/** The gateway vouches for `author`. All else is what some user has sent, maybe not with this page. */
function checked(parsed: unknown): Message {
  const { author, text, picture } = parsed as Record<string, unknown>;
  if (typeof author !== "string" || typeof text !== "string") throw new Error("not a message");
  return { author, text, picture: picture ? Object(picture) : undefined };
}

/** Return a token or a link. The client asks for a token at first, and again when that has ended. */
async function askBackEnd(path: string, query: Record<string, string>): Promise<string> {
  const response = await fetch(`${path}?${new URLSearchParams(query)}`, { method: "POST" });
  if (response.status === 403) throw new TimeTierError("forbidden", await response.text());
  if (!response.ok) throw new Error(`status ${response.status}`); // it will be called again
  return response.text();
}

async function chat(name: string): Promise<void> {
  const url = await (await fetch("/gateway")).text();
  const open = (path: string) => connect(url, { token: () => askBackEnd(path, { name }), retryMs: Infinity });
  const table = open("/token").table("chat", json(checked));
  const watch = await table.watch(ROOM, {
    after: RESTART,
    restartLimit: SHOWN,
    onStatus: (error) => (status.textContent = error ? `connecting… (${error.message})` : `online as ${name}`),
  });
  enableSending(table, open("/upload-token").table("pictures", bytes), name);
  for await (const change of watch) show(change);
}

function enableSending(table: Table<Message>, pictures: Table<Uint8Array>, author: string): void {
  let previous: Promise<unknown> = Promise.resolve(); // one at a time, so that they keep their order
  const send = (text: string, file?: File) => {
    const waiting = element("unsent").appendChild(withText("li", text));
    previous = previous
      .then(async () => table.append(ROOM, { author, text, picture: file && (await pictures.append(author, file)) }))
      .then(() => waiting.remove(), report);
  };
  sendForm.onsubmit = (event) => {
    event.preventDefault();
    send(textInput.value);
    textInput.value = "";
  };
  fileInput.onchange = () => {
    for (const file of fileInput.files ?? []) send(file.name, file);
    fileInput.value = "";
  };
  sendForm.hidden = false;
  textInput.focus();
}

/** Each row's id is the key of its item, and the rows are in that order. */
function show(change: Change<Message>): void {
  if (change.kind === "restart" || change.kind === "clear") return list.replaceChildren();
  const key = keyOf(change);
  const later = [...list.children].filter((row) => row.id >= key);
  if (change.kind === "put") list.insertBefore(rowOf(change), later[0] ?? null);
  for (const row of later) {
    if (change.kind === "clear_range" ? !change.end || row.id < keyOf(change.end) : row.id === key) row.remove();
  }
  if (list.children.length > SHOWN) list.children[0].remove();
}

function rowOf(item: Item<Message>): HTMLElement {
  const row = document.createElement("li");
  row.id = keyOf(item);
  try {
    const time = new Date(item.writtenUs / 1000).toLocaleTimeString([], { timeStyle: "short" });
    row.append(withText("b", item.value.author), withText("time", time), withText("p", item.value.text));
    if (item.value.picture) row.append(imageOf(item.value));
  } catch {
    row.append(withText("i", "unreadable message"));
  }
  return row;
}

function imageOf({ author, text, picture }: Message): HTMLElement {
  const image = Object.assign(new Image(), { alt: text });
  const query = { name: nameInput.value, picture: JSON.stringify({ ...picture, owner: author }) };
  askBackEnd("/link", query).then((link) => (image.src = link), console.warn);
  return image;
}

/** Never `innerHTML`: what users write is text. */
function withText(tag: string, text: string): HTMLElement {
  return Object.assign(document.createElement(tag), { textContent: text });
}

function report(error: Error): void {
  problem.textContent = error.message;
}

joinForm.onsubmit = async (event) => {
  event.preventDefault();
  joinForm.hidden = true;
  problem.textContent = "";
  status.textContent = "connecting…";
  await chat(nameInput.value).catch(report);
  status.textContent = "";
  sendForm.hidden = true;
  joinForm.hidden = false;
};
