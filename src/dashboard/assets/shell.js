// The terminal of the shell tab. shell.rs describes the messages.

import { FitAddon } from "./xterm/addon-fit.js";
import { Terminal } from "./xterm/xterm.js";

const KEYS = { Esc: "\x1b", Tab: "\t", "Ctrl-C": "\x03", "Ctrl-D": "\x04", "↑": "\x1b[A", "↓": "\x1b[B" };
const INPUT_BYTES_MAX = 1 << 16;

const byId = (id) => document.getElementById(id);
const terminal = new Terminal({
  fontFamily: getComputedStyle(byId("terminal")).fontFamily,
  fontSize: 13,
  scrollback: 5000,
  theme: { background: "#14171c", foreground: "#e8e6e1" },
});
const fit = new FitAddon();
let socket;

terminal.loadAddon(fit);
terminal.open(byId("terminal"));
new ResizeObserver(() => fit.fit()).observe(byId("terminal"));

function send(message) {
  if (socket?.readyState === WebSocket.OPEN) socket.send(message);
}

function sendInput(bytes) {
  for (let start = 0; start < bytes.length; start += INPUT_BYTES_MAX) send(bytes.subarray(start, start + INPUT_BYTES_MAX));
}

terminal.onData((text) => sendInput(new TextEncoder().encode(text)));
terminal.onBinary((text) => sendInput(Uint8Array.from(text, (character) => character.charCodeAt(0))));
terminal.onResize(({ rows, cols }) => send(`${rows} ${cols}`));

function connect() {
  const choice = byId("shell-target").selectedOptions[0];
  if (!choice) return;
  socket?.close();
  terminal.reset();

  const url = new URL(choice.value.replace("/ui", document.querySelector("main").dataset.base), location);
  url.protocol = url.protocol.replace("http", "ws");
  url.searchParams.set("rows", terminal.rows);
  url.searchParams.set("columns", terminal.cols);
  const current = (socket = new WebSocket(url));
  const notify = (text) => current === socket && (byId("shell-notice").textContent = text);
  let reason = "The connection was lost or refused.";

  notify("Connecting…");
  current.binaryType = "arraybuffer";
  current.onopen = () => notify(`Connected: ${choice.textContent}. Leaving this page ends the shell.`);
  current.onclose = () => notify(reason);
  current.onmessage = ({ data }) => {
    if (typeof data === "string") reason = data;
    else if (current === socket) terminal.write(new Uint8Array(data), () => current === socket && send("ack"));
  };
  byId("shell").scrollIntoView({ block: "nearest" });
  terminal.focus();
}

document.addEventListener("click", ({ target }) => {
  if (target.id === "shell-open") connect();
  if (target.matches("[data-key]")) {
    terminal.input(KEYS[target.textContent]);
    terminal.focus();
  }
});

// Ctrl-W, which deletes a word in a shell, would otherwise close the tab at once.
addEventListener("beforeunload", (event) => socket?.readyState === WebSocket.OPEN && event.preventDefault());
