// Opens dialogs and submits forms. The server replies with `html`, `message`, `location` or `error`,
// and has a message or an error as HTML in `text`.

import { parse } from "./patch.js";
import { Plan, fieldsOf } from "./plan.js";

const dialog = document.getElementById("dialog");

const OUTPUT_LENGTH_MAX = 200_000;
// A dialog opens with its plan, unless that takes longer.
const PLAN_WAIT_MS = 1000;

// The plan of each form that has one.
const plans = new WeakMap();

// Shows a deploy's output in `view`, and returns the reply that follows it.
async function follow(response, view) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) throw new Error("the stream ended early");
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    for (const reply of lines.map((line) => JSON.parse(line))) {
      if (reply.output === undefined) return reply;
      const isFirst = !view.textContent;
      view.textContent = (view.textContent + reply.output).slice(-OUTPUT_LENGTH_MAX);
      view.scrollTop = view.scrollHeight;
      if (isFirst) view.scrollIntoView({ block: "center" });
    }
  }
}

async function request(url, options, output) {
  let response;
  try {
    output?.replaceChildren();
    response = await fetch(url, options);
    if (response.headers.get("content-type") === "application/x-ndjson") return await follow(response, output);
  } catch {
    return { error: "The connection was lost. If you made a change, check whether it took effect." };
  }
  const fallback = response.status === 401 ? "Your session has ended: log in again." : `The server answered ${response.status}.`;
  return response.json().catch(() => ({ error: fallback }));
}

async function open(html) {
  const content = parse(html);
  const form = content.querySelector("form");
  if (form) {
    const plan = new Plan(form);
    plans.set(form, plan);
    await Promise.race([plan.refresh(), new Promise((resolve) => setTimeout(resolve, PLAN_WAIT_MS))]);
  }

  dialog.replaceChildren(content);
  if (!dialog.open) dialog.showModal();
  const first = ["[data-focus]", "input:not([type=hidden], [type=checkbox], [readonly]), textarea, select", "[type=submit]"];
  first.map((selector) => dialog.querySelector(selector)).find(Boolean).focus({ preventScroll: true });
}

// Sends a form, with the fingerprint of its plan. Returns null if the user has to read that plan first.
async function send(form, fields) {
  const plan = plans.get(form);
  const body = plan ? await plan.confirm() : fields;
  if (!body) return null;

  // A browser repeats a POST by itself when a reused connection breaks.
  const headers = { "Idempotency-Key": crypto.getRandomValues(new Uint32Array(4)).join("-") };
  const reply = await request(form.action, { method: "POST", headers, body }, form.querySelector(".output"));
  if (reply.error) plan?.refuse(reply.consents ?? "");
  return reply;
}

export async function submit(form, body = fieldsOf(form)) {
  if (form.ariaBusy === "true") return;
  const button = form.querySelector("[data-busy]");
  const error = form.querySelector(".error[role=alert]");
  const label = button?.textContent;
  form.ariaBusy = "true";
  if (button) button.textContent = button.dataset.busy;
  if (error) error.textContent = "";
  const reply = await send(form, body);
  form.ariaBusy = null;
  if (button) button.textContent = button.dataset.label ?? label;

  if (!reply) return;
  if (reply.error) {
    if (!error?.isConnected) return toast(reply.error, reply.text);
    showText(error, reply.error, reply.text);
    // In a tall form, it would be below the edge.
    error.scrollIntoView({ block: "nearest" });
  } else if (reply.html) {
    open(reply.html);
  } else if (reply.location) {
    if (reply.message) sessionStorage.setItem("result", JSON.stringify([reply.message, reply.text]));
    // The login form stands in for the page that was asked for.
    if (form.id === "login" && !location.pathname.startsWith("/ui/login")) location.reload();
    else location.assign(reply.location);
  } else {
    if (dialog.contains(form)) dialog.close();
    toast(reply.message, reply.text);
  }
}

function showText(element, text, html) {
  element.replaceChildren(html === undefined ? text : parse(html));
}

let hiding;
export function toast(text, html) {
  const box = document.getElementById("toast");
  if (!box) return;
  showText(box, text, html);

  const hide = () => {
    if (box.matches(":hover, :focus-within")) hiding = setTimeout(hide, 1000);
    else box.replaceChildren();
  };
  clearTimeout(hiding);
  hiding = setTimeout(hide, (box.querySelector("button, a") ? 10_000 : 4000) + 60 * text.length);
}

document.addEventListener("submit", (event) => {
  event.preventDefault();
  const form = event.target;
  const fields = fieldsOf(form);
  if (form.getAttribute("method") !== "get") return submit(form, fields);

  // A search goes into the URL.
  location.assign(`${form.action}?${new URLSearchParams([...fields].filter(([, value]) => value))}`);
});

document.addEventListener("click", async ({ target }) => {
  if (target.matches("[data-close]")) dialog.close();
  if (target.matches("[data-download]")) {
    const href = URL.createObjectURL(new Blob([dialog.querySelector("pre").textContent], { type: "application/toml" }));
    Object.assign(document.createElement("a"), { href, download: target.dataset.download }).click();
  }
  if (!target.matches("[data-dialog]")) return;
  const reply = await request(target.dataset.dialog);
  if (reply.html) open(reply.html);
  else if (dialog.open && dialog.querySelector(".error")) showText(dialog.querySelector(".error"), reply.error, reply.text);
  else toast(reply.error, reply.text);
});

// A secret that was typed must not stay in the document.
dialog?.addEventListener("close", () => dialog.open || dialog.replaceChildren());

const carried = sessionStorage.getItem("result");
sessionStorage.removeItem("result");
if (carried) toast(...JSON.parse(carried));
