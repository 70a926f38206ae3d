// Brings the page up to date every few seconds. Only what has changed is replaced, so focus, selected text, open tables
// and the place of a screen reader stay.
"use strict";
const main = document.getElementById("main");
const stale = document.getElementById("stale");
const seconds = Number(main.dataset.refresh);
const only = main.dataset.refreshOnly; // the id of the one part that follows, which needs no query
let since = new Date();

// What makes a row or a section the same one after a refresh. Other nodes are matched by their order.
function keyOf(node) {
  if (node.nodeType !== Node.ELEMENT_NODE) return node.nodeName;
  return `${node.nodeName} ${node.dataset.key ?? node.getAttribute("aria-labelledby") ?? node.id}`;
}

function updateChildren(shown, next) {
  const old = new Map();
  for (const node of shown.childNodes) {
    if (!old.has(keyOf(node))) old.set(keyOf(node), []);
    old.get(keyOf(node)).push(node);
  }
  const wanted = [...next.childNodes].map((node) => {
    const same = old.get(keyOf(node))?.shift();
    if (same) update(same, node);
    return same ?? node;
  });
  [...old.values()].flat().forEach((node) => node.remove());
  let place = shown.firstChild;
  for (const node of wanted) {
    // Text gives way, since an element that is moved loses its selection.
    while (place?.nodeType === Node.TEXT_NODE && node.nodeType === Node.ELEMENT_NODE) {
      const text = place;
      place = place.nextSibling;
      text.remove();
    }
    if (node === place) place = place.nextSibling;
    else shown.insertBefore(node, place);
  }
}

function update(shown, next) {
  if (shown.nodeType === Node.TEXT_NODE) {
    if (shown.data !== next.data) shown.data = next.data;
  } else if (shown.nodeType === Node.ELEMENT_NODE) {
    for (const { name } of [...shown.attributes]) {
      if (!next.hasAttribute(name) && name !== "open") shown.removeAttribute(name);
    }
    for (const { name, value } of next.attributes) {
      if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
    }
    updateChildren(shown, next);
  }
}

// Makes a change, and keeps the focus and the row that is being read in their places.
function keepingPlace(change) {
  const focused = document.activeElement;
  const topOf = (node) => node.getBoundingClientRect().top;
  const rows = [focused.closest("tr"), ...main.querySelectorAll("tr[data-key], tr[id]")];
  const anchor = scrollY > 0 && rows.find((row) => row && topOf(row) >= 0 && topOf(row) < innerHeight);
  const top = anchor && topOf(anchor);
  change();
  if (focused.isConnected && focused !== document.activeElement) focused.focus({ preventScroll: true });
  if (anchor?.isConnected) scrollBy(0, topOf(anchor) - top);
}

function showStale() {
  const time = since.toISOString().slice(11, 16);
  stale.textContent = `The dashboard has not answered since ${time} UTC, so this page is out of date.`;
  const headline = main.querySelector("h1");
  headline.className = "bad";
  headline.textContent = "⚠ The state of the cluster is unknown.";
  document.title = `⚠ Out of date: ${document.title.replace(/^⚠ (Out of date: )?/, "")}`;
  document.body.classList.add("stale");
}

async function refresh() {
  if (document.hidden) return;
  try {
    const answer = await fetch(only ? location.pathname : location.href, { signal: AbortSignal.timeout(10000) });
    if (answer.status === 403) return location.reload(); // the token was replaced: ask for the new one
    if (!answer.ok) throw new Error(answer.statusText);
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    keepingPlace(() => update(document.getElementById(only ?? "main"), page.getElementById(only ?? "main")));
    document.title = page.title;
    since = new Date();
    stale.textContent = "";
    document.body.classList.remove("stale");
  } catch {
    showStale(); // the actor may be restarting: the next attempt finds it again
  }
}

if (seconds) {
  setInterval(refresh, seconds * 1000);
  document.addEventListener("visibilitychange", refresh);
}
