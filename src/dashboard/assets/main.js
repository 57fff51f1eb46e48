// The entry point: login, the tenant switcher, the filter box, ages and keyboard shortcuts.

import { submit, toast } from "./actions.js";
import { connect } from "./live.js";
import { search } from "./logs.js";
import { showAges } from "./patch.js";
import { prepareTables } from "./sort.js";

const login = document.getElementById("login");
const main = document.querySelector("main[data-live]");
if (main?.dataset.pinnedBase) history.replaceState(null, "", location.href.replace(/(?<=\/\/[^/]+)\/ui\/?/, main.dataset.pinnedBase));

// The code leaves the address bar and the history before it is used.
function useCode() {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  if (!code) return;
  history.replaceState(null, "", location.pathname);
  submit(login, new URLSearchParams({ code }));
}

// Only pages with charts load their library.
function showCharts() {
  if (document.getElementById("charts")) import("./charts.js").then(({ drawCharts }) => drawCharts());
}

if (login) {
  useCode();
  addEventListener("hashchange", useCode);
} else if (main) {
  connect();
  showAges(document);
  prepareTables(main);
  showCharts();
  new MutationObserver(showCharts).observe(main, { subtree: true, attributeFilter: ["data-hash"] });
  if (document.getElementById("terminal")) import("./shell.js");
  setInterval(() => document.hidden || showAges(document), 1000);
  document.addEventListener("visibilitychange", connect);
}

document.addEventListener("change", ({ target }) => {
  if (target.id === "tenant") location.assign(target.value);
});

let typing;
document.addEventListener("input", ({ target }) => {
  if (target.id !== "filter") return;
  clearTimeout(typing);
  typing = setTimeout(() => {
    const url = new URL(location);
    if (target.value) url.searchParams.set("q", target.value);
    else url.searchParams.delete("q");
    history.replaceState(null, "", url);
    if (document.getElementById("logs")) search();
    else connect();
  }, 120);
});

document.addEventListener("keydown", (event) => {
  const filter = document.getElementById("filter");
  if (event.key === "/" && filter && !event.target.closest("input, textarea, dialog")) {
    event.preventDefault();
    filter.focus();
  }
});

document.addEventListener("click", async ({ target }) => {
  if (target.matches(".marks > i")) location.href = `${main.dataset.base}/apps/${target.title.split(" ")[0]}`;
  if (target.matches("[data-copy]")) {
    const command = target.previousElementSibling;
    getSelection().selectAllChildren(command);
    await navigator.clipboard?.writeText(command.textContent).then(() => toast("Copied."), () => {});
  }
});
