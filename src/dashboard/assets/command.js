// @ts-check
// Keeps a dialog's command and its explanation in step with its fields.
//
// A field with `data-flag` adds that flag, and an empty box adds its `data-flag-unless`.
// An element with `data-if` or `data-unless` is shown only while the named
// field has a value, or has none.

/** @param {HTMLFormElement} form */
export function followFields(form) {
  const code = [...form.querySelectorAll(".command code")].at(-1);
  if (!code) return;
  const base = code.textContent;

  const update = () => {
    showRelevant(form);
    code.textContent = [withArguments(base, new FormData(form)), ...flags(form)].join(" ");
  };
  form.addEventListener("input", update);
  update();
}

/** @param {HTMLFormElement} form */
function showRelevant(form) {
  const values = new FormData(form);
  for (const element of form.querySelectorAll("[data-if], [data-unless]")) {
    const name = element.getAttribute("data-if") ?? element.getAttribute("data-unless") ?? "";
    const hasValue = String(values.get(name) ?? "").trim() !== "";
    const isHidden = hasValue !== element.hasAttribute("data-if");
    element.toggleAttribute("hidden", isHidden);
    for (const input of element.querySelectorAll("input")) input.disabled = isHidden;
  }
}

/**
 * Replaces the counts of processes, and placeholders such as `ROLE` by the field of that name.
 * @param {string} command
 * @param {FormData} values
 */
function withArguments(command, values) {
  const words = command.split(" ").map((word) => {
    const given = /^(APP|NAME|NEW|ROLE)$/.test(word) ? String(values.get(word.toLowerCase()) ?? "").trim() : "";
    if (given) return quote(given);
    if (word === "--KIND") return `--${values.get("kind") === "email" ? "smtp" : values.get("kind")}`;

    const [process, count] = word.split("=");
    return count !== undefined && values.has(`count.${process}`) ? `${process}=${values.get(`count.${process}`)}` : word;
  });
  return words.join(" ");
}

/** @param {HTMLFormElement} form */
function flags(form) {
  return [...form.querySelectorAll("input")].flatMap((input) => {
    const { flag, flagUnless, unit = "" } = input.dataset;
    if (flagUnless) return input.checked ? [] : [flagUnless];
    const value = input.value.trim();
    if (!flag || !value || input.disabled) return [];
    if (input.type === "checkbox") return input.checked ? [flag] : [];
    return [flag, quote(input.type === "datetime-local" ? new Date(value).toISOString() : value + unit)];
  });
}

/** @param {string} word */
function quote(word) {
  return /^[\w./:-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}
