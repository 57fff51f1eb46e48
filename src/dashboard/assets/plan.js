// @ts-check
// Keeps a dialog's fields, plan, boxes and command in step with its values. `actions/plan.rs` is the other end.

import { parse } from "./patch.js";

const TYPING_PAUSE_MS = 300;
// An action that needs no plan waits no longer for one.
const OPTIONAL_PLAN_WAIT_MS = 2000;
// No plan has this fingerprint.
const NO_PLAN = "none";

/**
 * The values of a form, after those of the page's form that it extends.
 * @param {HTMLFormElement} form
 * @returns {URLSearchParams}
 */
export function fieldsOf(form) {
  const page = form.hasAttribute("data-extends") ? document.querySelector("main form") : null;
  const fields = page instanceof HTMLFormElement ? fieldsOf(page) : new URLSearchParams();
  new FormData(form).forEach((value, name) => fields.append(name, String(value)));
  const hasTime = [...form.querySelectorAll("input")].some((input) => input.type === "datetime-local" && input.value);
  if (hasTime) fields.set("zone", Intl.DateTimeFormat().resolvedOptions().timeZone);
  return fields;
}

/**
 * Gives `container` the children of `html` that it lacks, by their keys. Those that it has keep their values.
 * Returns whether it has got any.
 * @param {Element | null} container
 * @param {string} html
 * @param {(child: HTMLElement) => boolean} mayRemove Asked about each child that `html` lacks.
 */
function mergeByKey(container, html, mayRemove) {
  if (!container) return false;
  /** @param {ParentNode} parent */
  const byKey = (parent) => {
    const children = [...parent.children].filter((child) => child instanceof HTMLElement);
    return new Map(children.filter((child) => child.dataset.key).map((child) => [child.dataset.key, child]));
  };
  const wanted = byKey(parse(html));
  const present = byKey(container);
  for (const [key, child] of present) {
    if (!wanted.has(key) && mayRemove(child)) child.remove();
  }

  /** @type {HTMLElement | undefined} */
  let previous;
  for (const [key, child] of wanted) {
    if (!present.has(key)) container.insertBefore(child, previous ? previous.nextSibling : container.firstChild);
    previous = present.get(key) ?? child;
  }
  return [...wanted.keys()].some((key) => !present.has(key));
}

export class Plan {
  /** The fingerprint of the plan on the screen. Empty if the action may go ahead without one. */
  #fingerprint = "";
  #firstFingerprint = "";
  /** The plan's warnings and notes, which the result need not repeat. */
  #shown = "";
  #needsReading = false;
  /**
   * The boxes that the button's refusal has asked for. A plan may not know of them.
   * @type {Set<Element>}
   */
  #askedFor = new Set();
  #requests = 0;
  #timer = 0;
  /** The last request. The next one waits for it, because a plan may be slow and costly. */
  #pending = Promise.resolve();

  /** @param {HTMLFormElement} form */
  constructor(form) {
    this.form = form;
    this.consents = form.querySelector("[data-consents]");
    this.isOptional = form.hasAttribute("data-optional-plan");
    form.toggleAttribute("data-outdated", true);
    form.addEventListener("input", ({ target }) => {
      if (!(target instanceof Element) || target.matches("[name=confirm]")) return;
      if (!this.consents?.contains(target)) this.#askedFor.clear();
      form.toggleAttribute("data-outdated", true);
      form.querySelector(".error[role=alert]")?.replaceChildren();
      this.#requests += 1;
      clearTimeout(this.#timer);
      this.#timer = window.setTimeout(() => this.refresh(), TYPING_PAUSE_MS);
    });
  }

  /** Whether the plan on the screen is for the present fields. */
  get #isCurrent() {
    return !this.form.hasAttribute("data-outdated");
  }

  /** Waits for the plan of the present fields. Returns the button's request, or null if the user has to read that first. */
  async confirm() {
    if (!this.#isCurrent || this.#fingerprint === NO_PLAN) {
      const loaded = this.refresh({ isAutomatic: false });
      const number = this.#requests;
      const late = new Promise((resolve) => this.isOptional && setTimeout(resolve, OPTIONAL_PLAN_WAIT_MS));
      await Promise.race([loaded, late]);

      if (number !== this.#requests) return null;
      if (!this.#isCurrent) return fieldsOf(this.form);
      // Without a plan, the request only gets the reason for its refusal.
      if (this.#needsReading && this.#fingerprint !== NO_PLAN) return null;
    }
    const body = fieldsOf(this.form);
    body.set("plan", this.#fingerprint);
    body.set("shown", this.#shown);
    return body;
  }

  /**
   * Shows the boxes that the button's refusal asks for, and the present plan.
   * @param {string} consents
   */
  refuse(consents) {
    mergeByKey(this.consents, consents, () => false);
    this.#askedFor = new Set(this.consents?.children);
    this.refresh();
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
   * @returns {Promise<void>}
   */
  async #load(number, isAutomatic) {
    const url = String(this.form.getAttribute("action")).replace(/\/do\/(?=[\w-]+$)/, "/do/try/");
    const body = fieldsOf(this.form);
    if (isAutomatic) body.set("automatic", "on");
    const response = fetch(url, { method: "POST", body });
    const reply = await response.then((it) => it.json()).catch(() => ({ error: "the server did not answer" }));
    if (number !== this.#requests) return;

    if (reply.plan === undefined) {
      this.form.querySelector("[data-plan]")?.replaceChildren(`No plan: ${reply.error}`);
    } else if (mergeByKey(this.form.querySelector("[data-fields]"), reply.fields, () => reply.hasAllFields) && this.#hasNewValues(body)) {
      return this.#load(number, isAutomatic);
    } else {
      this.#show(reply);
    }
    this.#fingerprint = reply.fingerprint ?? (this.isOptional ? "" : NO_PLAN);
    this.#shown = reply.shown ?? "";
    this.#needsReading = reply.needsReading ?? false;
    this.form.removeAttribute("data-outdated");
  }

  /**
   * Whether a field has appeared since `sent` was sent.
   * @param {URLSearchParams} sent
   */
  #hasNewValues(sent) {
    return [...fieldsOf(this.form).keys()].some((name) => !sent.has(name));
  }

  /** @param {Record<string, string>} reply */
  #show(reply) {
    for (const [name, html] of Object.entries({ plan: reply.plan, details: reply.details, cli: reply.command })) {
      this.form.querySelector(`[data-${name}]`)?.replaceChildren(parse(html));
    }
    mergeByKey(this.consents, reply.consents, (box) => !this.#askedFor.has(box));

    const button = this.form.querySelector("[data-busy]");
    if (button && reply.button) button.setAttribute("data-label", reply.button);
    if (button && reply.button && !this.form.ariaBusy) button.textContent = reply.button;

    // This part is drawn once, and would contradict a later plan.
    if (reply.fingerprint && reply.fingerprint !== NO_PLAN) {
      this.#firstFingerprint ||= reply.fingerprint;
      if (reply.fingerprint !== this.#firstFingerprint) this.form.querySelector("[data-first-plan]")?.remove();
    }
  }
}
