// @ts-check
// Formats the values and times of charts. Times are in the browser's zone and language.

/** @typedef {"rate" | "milliseconds" | "millicores" | "bytes" | "count"} Unit */

const MINUTE_MS = 60_000;

/**
 * The suffixes of each unit, in steps of 1,000.
 * @type {Record<Exclude<Unit, "millicores">, string[]>}
 */
const SUFFIXES = {
  rate: ["/s", "k/s"],
  milliseconds: [" ms", " s"],
  bytes: [" B", " kB", " MB", " GB", " TB"],
  count: [""],
};

/**
 * @param {number} value
 * @param {Unit} unit
 */
export function formatValue(value, unit) {
  // A suffix would not fit beside the axis.
  if (unit === "millicores") return String(Number((value / 1000).toPrecision(2)));

  const suffixes = SUFFIXES[unit];
  const power = Math.max(0, suffixes.findLastIndex((_, index) => value >= 1000 ** index));
  const scaled = value / 1000 ** power;
  return `${scaled >= 100 ? Math.round(scaled) : Number(scaled.toPrecision(3))}${suffixes[power]}`;
}

/** @param {number} at */
export function formatTime(at) {
  const time = new Date(at);
  const isToday = time.toDateString() === new Date().toDateString();
  return `${isToday ? "" : `${formatDay(time)}, `}${time.toLocaleTimeString(undefined, { timeZoneName: "short" })}`;
}

/**
 * A label of the time axis. Midnight has the date.
 * @param {number} at
 * @param {number} intervalMs The distance between labels.
 */
export function formatTick(at, intervalMs) {
  const time = new Date(at);
  if (at === new Date(at).setHours(0, 0, 0, 0)) return formatDay(time);
  return time.toLocaleTimeString(undefined, { timeStyle: intervalMs < MINUTE_MS ? "medium" : "short" });
}

/** @param {Date} time */
function formatDay(time) {
  return time.toLocaleDateString(undefined, { month: "short", day: "numeric" });
}
