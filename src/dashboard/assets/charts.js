// @ts-check
// Draws the charts that chart.rs describes, and keeps them up to date as the page changes.

import { connect } from "./live.js";
import { formatTick, formatTime, formatValue } from "./units.js";
import uPlot from "./uplot/uplot.js";

/**
 * Times are Unix milliseconds.
 * @typedef {{at: number, kind: string, message: string}} Mark
 * @typedef {{from: number, until: number, step: number, times: number[], marks: Mark[]}} Axis
 * @typedef {{unit: import("./units.js").Unit, values: (number | null)[], limit: number | null}} Series
 */

const FAULT_KIND = /crash|kill|lost|fail|alert|probe/;
const FONT_PX = 11;
/** A shorter drag is a click, and an event within this distance is under the cursor. */
const NEAR_PX = 8;
/** Four of the finest steps. */
const ZOOM_MS_MIN = 60_000;
const EVENTS_SHOWN = 4;
/** uPlot's own intervals are so far apart that a narrow chart may get only one label. */
const TICK_MINUTES = [0.25, 0.5, 1, 2, 5, 10, 20, 30, 60, 120, 240, 480, 720, 1440, 2880, 5760, 14_400, 21_600];

/** @type {Map<HTMLElement, Chart>} */
const charts = new Map();

class Chart {
  /**
   * @param {HTMLElement} figure
   * @param {Axis} axis
   * @param {Series} series
   */
  constructor(figure, axis, series) {
    this.axis = axis;
    this.series = series;
    this.reading = /** @type {HTMLElement} */ (figure.querySelector(".reading"));
    this.events = Object.assign(document.createElement("div"), { className: "events" });

    const area = /** @type {HTMLElement} */ (figure.querySelector(".plot"));
    const size = () => ({ width: area.clientWidth, height: area.clientHeight });
    this.plot = new uPlot({ ...size(), ...this.options() }, [axis.times, series.values], area);
    this.plot.over.append(this.events);
    this.resizes = new ResizeObserver(() => this.plot.setSize(size()));
    this.resizes.observe(area);
    this.followPointer();
  }

  /**
   * @param {Axis} axis
   * @param {Series} series
   */
  update(axis, series) {
    this.axis = axis;
    this.series = series;
    this.plot.setData([axis.times, series.values]);
  }

  destroy() {
    this.resizes.disconnect();
    this.plot.destroy();
  }

  /** @returns {Omit<uPlot.Options, "width" | "height">} */
  options() {
    const { unit } = this.series;
    const stroke = () => colour("ready");
    const style = { font: font(1), stroke: () => colour("dim"), grid: { stroke: () => colour("rule"), width: 1 }, ticks: { show: false } };
    return {
      ms: 1,
      padding: [FONT_PX + 6, 24, 0, 0],
      legend: { show: false },
      // uPlot follows only the mouse, so `followPointer` moves the cursor in its place.
      cursor: {
        y: false,
        bind: { mousedown: () => null, mousemove: () => null, mouseleave: () => null, dblclick: () => null },
        dataIdx: (_plot, _series, index, at) => this.indexNear(index, at),
      },
      scales: {
        x: { range: () => [this.axis.from, this.axis.until] },
        y: { range: (_plot, _least, peak) => [0, (Math.max(peak ?? 0, this.series.limit ?? 0) || 1) * 1.08] },
      },
      axes: [
        {
          ...style,
          size: 22,
          space: 76,
          incrs: TICK_MINUTES.map((minutes) => minutes * 60_000),
          values: (_plot, ticks, _axis, _space, interval) => ticks.map((at) => formatTick(at, interval)),
        },
        {
          ...style,
          size: 54,
          space: 24,
          values: (_plot, ticks) => ticks.map((value) => (["count", "bytes"].includes(unit) && value % 1 ? "" : formatValue(value, unit))),
        },
      ],
      series: [{}, { stroke, fill: () => `${stroke()}18`, width: 1.5, points: { show: false, fill: stroke, size: 4, filter: () => this.loneSamples() } }],
      hooks: { draw: [() => this.drawLimit(), () => this.drawMarks(), () => this.showReading()], setCursor: [() => this.showReading()] },
    };
  }

  /**
   * The nearest sample counts only if it is near, so that a time without data shows none.
   * @param {number} index
   * @param {number} at
   */
  indexNear(index, at) {
    return Math.abs(this.axis.times[index] - at) <= this.axis.step ? index : null;
  }

  /** The samples without a neighbour, which a line would not show. */
  loneSamples() {
    const has = (/** @type {number} */ index) => typeof this.series.values[index] === "number";
    return [...this.series.values.keys()].filter((index) => has(index) && !has(index - 1) && !has(index + 1));
  }

  drawLimit() {
    if (this.series.limit === null) return;
    const { ctx, bbox } = this.plot;
    const y = this.plot.valToPos(this.series.limit, "y", true);
    drawDashes(ctx, colour("degraded"), [bbox.left, y], [bbox.left + bbox.width, y]);
  }

  /** Draws a line for each event, with a label where there is space. Faults get that space first. */
  drawMarks() {
    const { ctx, bbox } = this.plot;
    const gap = 4 * devicePixelRatio;
    const isFault = (/** @type {Mark} */ mark) => FAULT_KIND.test(mark.kind);
    /** @type {{left: number, right: number}[]} */
    const labels = [];

    ctx.save();
    Object.assign(ctx, { font: font(devicePixelRatio), textAlign: "left", textBaseline: "bottom" });
    for (const mark of this.axis.marks.toSorted((a, b) => Number(isFault(b)) - Number(isFault(a)))) {
      const x = this.plot.valToPos(mark.at, "x", true);
      ctx.fillStyle = colour(isFault(mark) ? "failed" : "changing");
      drawDashes(ctx, ctx.fillStyle, [x, bbox.top], [x, bbox.top + bbox.height]);

      const { width } = ctx.measureText(mark.kind);
      const left = Math.min(x - width / 2, ctx.canvas.width - width);
      const right = left + width + gap;
      if (labels.some((label) => left < label.right && label.left < right)) continue;
      labels.push({ left, right });
      ctx.fillText(mark.kind, left, bbox.top - gap / 2);
    }
    ctx.restore();
  }

  /** Shows the value under the cursor, or else the last one. */
  showReading() {
    const { values, unit } = this.series;
    const left = this.plot.cursor.left ?? -1;
    const at = this.plot.posToVal(left, "x");
    const index = left < 0 ? values.findLastIndex((value) => value !== null) : (this.indexNear(this.plot.posToIdx(left), at) ?? -1);
    const value = values[index] ?? null;

    const text = value === null ? "no data" : formatValue(value, unit) + (unit === "millicores" ? " cores" : "");
    const number = Object.assign(document.createElement("b"), { textContent: text });
    if (left < 0 && value === null) this.reading.replaceChildren();
    else this.reading.replaceChildren(number, ` at ${formatTime(this.axis.times[index] ?? at)}`);
  }

  /**
   * Moves the cursor of all charts, and describes the events under it in this one.
   * @param {number | null} left
   */
  point(left) {
    for (const { plot, events } of charts.values()) {
      plot.setCursor(left === null ? { left: -10, top: -10 } : { left: plot.valToPos(this.plot.posToVal(left, "x"), "x"), top: 0 });
      events.replaceChildren();
    }
    if (left === null) return;

    const near = this.axis.marks.filter((mark) => Math.abs(this.plot.valToPos(mark.at, "x") - left) <= NEAR_PX);
    const lines = near.slice(0, EVENTS_SHOWN).map((mark) => `${new Date(mark.at).toLocaleTimeString()} ${mark.message}`);
    if (near.length > EVENTS_SHOWN) lines.push(`and ${near.length - EVENTS_SHOWN} more`);
    this.events.textContent = lines.join("\n");
    this.events.classList.toggle("right", left < this.plot.over.clientWidth / 2);
  }

  /** A drag zooms. A click opens the requests of that time, but a tap only places the cursor. */
  followPointer() {
    const { over } = this.plot;
    const position = (/** @type {PointerEvent} */ event) => Math.max(0, Math.min(over.clientWidth, event.clientX - over.getBoundingClientRect().left));
    const time = (/** @type {number} */ left) => this.plot.posToVal(left, "x");
    /** @type {number | null} */
    let start = null;

    over.addEventListener("pointerdown", (event) => {
      if (event.button !== 0) return;
      start = position(event);
      over.setPointerCapture(event.pointerId);
      this.point(start);
    });
    over.addEventListener("pointermove", (event) => {
      this.point(position(event));
      if (start !== null) this.select(start, position(event));
    });
    over.addEventListener("pointerup", (event) => {
      if (start === null) return;
      const end = position(event);
      this.point(event.pointerType === "mouse" || Math.abs(end - start) >= NEAR_PX ? null : end);
      if (Math.abs(end - start) >= NEAR_PX) zoom(time(Math.min(start, end)), time(Math.max(start, end)));
      else if (event.pointerType === "mouse") openRequests(time(end - NEAR_PX), time(end + NEAR_PX) + this.axis.step);
    });
    over.addEventListener("lostpointercapture", () => {
      start = null;
      this.select(0, 0);
    });
    over.addEventListener("pointerleave", (event) => event.pointerType === "mouse" && this.point(null));
  }

  /**
   * @param {number} start
   * @param {number} end
   */
  select(start, end) {
    this.plot.setSelect({ left: Math.min(start, end), width: Math.abs(end - start), top: 0, height: this.plot.over.clientHeight }, false);
  }
}

/** Creates, updates and removes charts to match the document. */
export function drawCharts() {
  for (const [figure, chart] of charts) {
    if (chart.plot.root.isConnected) continue;
    chart.destroy();
    charts.delete(figure);
  }

  const group = document.getElementById("charts");
  if (!group) return;
  const axis = JSON.parse(group.dataset.axis ?? "");
  for (const figure of group.querySelectorAll("figure")) {
    const series = JSON.parse(figure.dataset.series ?? "");
    const chart = charts.get(figure);
    if (chart) chart.update(axis, series);
    else charts.set(figure, new Chart(figure, axis, series));
  }
}

/**
 * Puts the period into the URL, for which the server then sends finer data.
 * @param {number} from
 * @param {number} until
 */
function zoom(from, until) {
  history.pushState(null, "", withPeriod(location.href, from, until));
  connect();
}

/**
 * @param {number} from
 * @param {number} until
 */
function openRequests(from, until) {
  const link = document.getElementById("chart-requests");
  if (link instanceof HTMLAnchorElement) location.assign(withPeriod(link.href, from, until));
}

/**
 * @param {string} address
 * @param {number} from
 * @param {number} until
 */
function withPeriod(address, from, until) {
  const margin = Math.max(0, ZOOM_MS_MIN - (until - from)) / 2;
  const url = new URL(address);
  url.searchParams.set("from", (from - margin).toFixed());
  url.searchParams.set("until", (until + margin).toFixed());
  return url;
}

/**
 * @param {CanvasRenderingContext2D} context
 * @param {string} strokeStyle
 * @param {[number, number]} start
 * @param {[number, number]} end
 */
function drawDashes(context, strokeStyle, start, end) {
  context.save();
  Object.assign(context, { strokeStyle, lineWidth: devicePixelRatio });
  context.setLineDash([4 * devicePixelRatio, 3 * devicePixelRatio]);
  context.beginPath();
  context.moveTo(...start);
  context.lineTo(...end);
  context.stroke();
  context.restore();
}

/** @param {string} name A colour of style.css. */
function colour(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
}

/** @param {number} scale */
function font(scale) {
  return `${FONT_PX * scale}px system-ui, sans-serif`;
}

addEventListener("popstate", connect);
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawCharts);
