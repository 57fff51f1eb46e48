// @ts-check
// Keeps a dialog's command and plan in step with its fields. `actions/plan.rs` is the other end.

const TYPING_PAUSE_MS = 300;
// No plan has this fingerprint.
const NO_PLAN = "none";

/** @param {HTMLFormElement} form */
export function fieldsOf(form) {
  const fields = new URLSearchParams();
  new FormData(form).forEach((value, name) => fields.append(name, String(value)));
  const hasTime = [...form.querySelectorAll("input")].some((input) => input.type === "datetime-local" && input.value);
  if (hasTime) fields.set("zone", Intl.DateTimeFormat().resolvedOptions().timeZone);
  return fields;
}

/**
 * Writes the server's times in the browser's time zone, except in commands, values and attributes.
 * @param {string} text
 */
export function withLocalTimes(text) {
  return text.replace(/<code>[^<]*|(?<!"|--\w+ )\d{4}-\d\d-\d\dT[\d:]{8}(\.\d+)?Z/g, (time, fraction) => {
    if (time.startsWith("<code>")) return time;
    const local = new Date(time).toLocaleString();
    return fraction ? local.replace(/\d[:.]\d\d[:.]\d\d(?![.\d])/, `$&${fraction}`) : local;
  });
}

/**
 * Shows the boxes that a refusal names, or all if it names none.
 * @param {HTMLFormElement} form
 * @param {string} refusal
 */
export function offerConsents(form, refusal) {
  const all = [...form.querySelectorAll("label.consent")];
  const named = all.filter((label) => refusal.includes(label.textContent ?? ""));
  for (const label of named.length ? named : all) label.classList.add("offered");
}

export class Plan {
  /** The fingerprint of the plan on the screen. Empty if the action may go ahead without one. */
  #fingerprint = "";
  #firstFingerprint = "";
  #requests = 0;
  #timer = 0;
  /** The last request. The next one waits for it, because a plan may be slow and costly. */
  #pending = Promise.resolve();

  /** @param {HTMLFormElement} form */
  constructor(form) {
    this.form = form;
    this.region = form.querySelector("[data-plan]");
    this.error = form.querySelector(".error[role=alert]");
    this.isUrgent = form.hasAttribute("data-urgent");
    form.toggleAttribute("data-outdated", true);
    form.addEventListener("input", ({ target }) => {
      if (target instanceof HTMLInputElement && target.name === "confirm") return;
      form.toggleAttribute("data-outdated", true);
      this.error?.replaceChildren();
      this.#requests += 1;
      clearTimeout(this.#timer);
      this.#timer = window.setTimeout(() => this.refresh(), TYPING_PAUSE_MS);
    });
  }

  /** Whether the plan on the screen is for the present fields. */
  get #isCurrent() {
    return !this.form.hasAttribute("data-outdated");
  }

  /**
   * Adds the plan to the button's request. False if the user has to read a new one first.
   * @param {URLSearchParams} body
   */
  async confirm(body) {
    if (!this.region || (this.isUrgent && !this.#isCurrent)) return true;
    if (!this.#isCurrent || this.#fingerprint === NO_PLAN) {
      await this.refresh({ isAutomatic: false });
      // Without a plan, the request only gets the reason for its refusal.
      if (!this.#isCurrent || !["", NO_PLAN].includes(this.#fingerprint)) return false;
    }
    body.set("plan", this.#fingerprint);
    body.set("shown", this.region.textContent ?? "");
    return true;
  }

  refresh({ isAutomatic = true } = {}) {
    clearTimeout(this.#timer);
    const number = (this.#requests += 1);
    this.#pending = this.#pending.then(() => (number === this.#requests ? this.#load(number, isAutomatic) : undefined));
    return this.#pending;
  }

  /**
   * @param {number} number
   * @param {boolean} isAutomatic
   */
  async #load(number, isAutomatic) {
    const url = String(this.form.getAttribute("action")).replace(/\/do\/(?=[\w-]+$)/, "/do/try/");
    const body = fieldsOf(this.form);
    if (isAutomatic) body.set("automatic", "on");
    const response = fetch(url, { method: "POST", body });
    const reply = await response.then((it) => it.json()).catch(() => ({ error: "the server did not answer" }));
    if (number !== this.#requests) return;

    const command = this.form.querySelector("[data-cli]");
    if (command && reply.command !== undefined) command.innerHTML = reply.command;
    if (this.region && reply.plan === undefined) this.region.textContent = `No plan: ${reply.error}`;
    else if (this.region) this.region.innerHTML = withLocalTimes(reply.plan);
    const text = this.region?.textContent ?? "";
    if (reply.isRefused) offerConsents(this.form, text);
    // The button's error already says it.
    if (this.error?.textContent && text === `No plan: ${this.error.textContent}`) this.region?.replaceChildren();
    // This part is drawn once, and would contradict a later plan.
    if (reply.fingerprint && reply.fingerprint !== NO_PLAN) {
      this.#firstFingerprint ||= reply.fingerprint;
      if (reply.fingerprint !== this.#firstFingerprint) this.form.querySelector("[data-first-plan]")?.remove();
    }
    this.#fingerprint = reply.fingerprint ?? (this.isUrgent ? "" : NO_PLAN);
    this.form.removeAttribute("data-outdated");
  }
}
