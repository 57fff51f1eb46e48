// Keeps a visible tab up to date from the server's event stream.

import * as logs from "./logs.js";
import { patchParts } from "./patch.js";

// Browsers open six HTTP/1.1 connections to a host. Three tabs may stream, and the others poll.
const STREAMS = 3;
const POLL_MS = 250;
const RETRY_MS = 1000;
// The server sends an update about once a second, even an empty one.
const SILENCE_MS = 10_000;

let current;
let updatedAt = new Date();

// Starts over with the current URL, or stops while the tab is hidden.
export async function connect() {
  current?.abort();
  if (document.hidden) return;
  const { signal } = (current = new AbortController());
  while (!signal.aborted) {
    // Each poll of a log opens it on every node.
    let pause = document.getElementById("logs") ? RETRY_MS : POLL_MS;
    try {
      await withSlot((mode) => read(mode, signal));
    } catch {
      if (signal.aborted) return;
      showConnection(`Disconnected: this page is stale since ${updatedAt.toLocaleTimeString()}`, "failed");
      pause = RETRY_MS;
    }
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}

async function withSlot(run) {
  // Servers speak HTTP/2, which has no such limit.
  if (location.protocol === "https:") return run("stream");
  for (let slot = 0; navigator.locks && slot < STREAMS; slot++) {
    const ran = await navigator.locks.request(`stream-${slot}`, { ifAvailable: true }, (lock) => lock && run("stream").then(() => true));
    if (ran) return;
  }
  return run("poll");
}

async function read(mode, signal) {
  const url = new URL(location);
  url.searchParams.set("live", mode);
  url.searchParams.set("seen", [...document.querySelectorAll("main > .part")].map((part) => part.dataset.hash).join("."));
  url.searchParams.set("since", logs.position());
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_MS);
  try {
    const response = await fetch(url, { signal: AbortSignal.any([signal, silence.signal]) });
    if (response.status === 401 || response.status === 403) return handle("logout");
    if (!response.ok) throw new Error(response.statusText);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let rest = ""; ; ) {
      const { value, done } = await reader.read();
      if (done || signal.aborted) return;
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE_MS);
      const events = (rest + value).split("\n\n");
      rest = events.pop();
      for (const event of events) {
        const [name, data] = event.split("\n");
        handle(name.slice("event: ".length), JSON.parse(data.slice("data: ".length)));
      }
    }
  } finally {
    clearTimeout(timer);
    silence.abort();
  }
}

function handle(name, data) {
  if (name === "logout") {
    current.abort();
    location.reload();
  } else if (name === "parts") {
    patchParts(data);
    updatedAt = new Date();
    if (document.getElementById("stale")) showConnection("Stale", "degraded");
    else showConnection("Live", "ready");
  } else {
    logs.handle(name, data);
  }
}

function showConnection(text, tone) {
  const status = document.getElementById("connection");
  if (status.textContent === text) return;
  status.className = `badge ${tone}`;
  status.replaceChildren(document.createElement("i"), text);
}
