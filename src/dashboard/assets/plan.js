// @ts-check
// Keeps a dialog's plan in step with its fields. `actions/plan.rs` is the other end.

const TYPING_PAUSE_MS = 300;

export class Plan {
  /** The fingerprint of the plan on the screen. Empty if the action may go ahead without one. */
  fingerprint = "";
  /** Whether the plan on the screen is for the present fields. */
  isCurrent = false;
  #requests = 0;
  #timer = 0;

  /**
   * @param {HTMLFormElement} form
   * @param {Element} region
   */
  constructor(form, region) {
    this.form = form;
    this.region = region;
    form.addEventListener("input", ({ target }) => {
      if (target instanceof HTMLInputElement && target.name === "confirm") return;
      this.isCurrent = false;
      this.#requests += 1;
      clearTimeout(this.#timer);
      this.#timer = window.setTimeout(() => this.refresh(), TYPING_PAUSE_MS);
    });
  }

  /** Whether the user has to see the plan before the action runs. */
  get needsReading() {
    return this.fingerprint !== "" && this.form.querySelector("[data-plan] .banner, [type=submit].danger") !== null;
  }

  async refresh() {
    clearTimeout(this.#timer);
    const number = (this.#requests += 1);
    const body = new URLSearchParams();
    new FormData(this.form).forEach((value, name) => body.append(name, String(value)));
    const url = String(this.form.getAttribute("action")).replace(/\/do\/(?=[\w-]+($|\?))/, "/do/try/");
    const response = fetch(url, { method: "POST", body });
    const reply = await response.then((it) => it.json()).catch(() => ({ error: "the server did not answer" }));
    if (number !== this.#requests) return;

    if (reply.plan === undefined) this.region.textContent = `No plan: ${reply.error}`;
    else this.region.innerHTML = reply.plan;
    this.fingerprint = reply.fingerprint ?? this.fingerprint;
    this.isCurrent = true;
  }
}
