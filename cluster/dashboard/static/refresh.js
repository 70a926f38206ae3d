// Brings the page up to date every few seconds. Only what has changed is replaced, so focus, selected text, open tables
// and the place of a screen reader stay.
"use strict";
const main = document.getElementById("main");
const stale = document.getElementById("stale");
const seconds = Number(main.dataset.refresh);
let since = new Date();

function update(shown, next) {
  if (shown.nodeName !== next.nodeName) {
    shown.replaceWith(next);
  } else if (shown.nodeType === Node.TEXT_NODE) {
    if (shown.data !== next.data) shown.data = next.data;
  } else if (shown.nodeType === Node.ELEMENT_NODE) {
    for (const { name } of [...shown.attributes]) {
      if (!next.hasAttribute(name) && name !== "open") shown.removeAttribute(name);
    }
    for (const { name, value } of next.attributes) {
      if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
    }
    const [old, fresh] = [[...shown.childNodes], [...next.childNodes]];
    old.slice(fresh.length).forEach((node) => node.remove());
    fresh.forEach((node, at) => (at < old.length ? update(old[at], node) : shown.append(node)));
  }
}

async function refresh() {
  if (document.hidden) return;
  try {
    const answer = await fetch(location.href, { signal: AbortSignal.timeout(10000) });
    if (answer.status === 403) return location.reload(); // the token was replaced: ask for the new one
    if (!answer.ok) throw new Error(answer.statusText);
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    update(main, page.getElementById("main"));
    document.title = page.title;
    since = new Date();
    stale.textContent = "";
  } catch {
    // The actor may be restarting: the next attempt finds it again.
    const time = since.toISOString().slice(11, 16);
    stale.textContent = `The dashboard has not answered since ${time} UTC, so this page is out of date.`;
  }
}

if (seconds) {
  setInterval(refresh, seconds * 1000);
  document.addEventListener("visibilitychange", refresh);
}
