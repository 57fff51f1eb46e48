// Moves an invitation from the address bar into its form, which only the user submits.

const field = document.querySelector("#invitation [name=code]");

function takeCode() {
  const code = new URLSearchParams(location.hash.slice(1)).get("code");
  if (!code) return;
  history.replaceState(null, "", location.pathname);
  field.type = "hidden";
  field.value = code;
  field.closest("label").style.display = "none";
}

takeCode();
addEventListener("hashchange", takeCode);
