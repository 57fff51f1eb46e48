// @ts-check
// Sorts a table by a column: ascending, then descending, then in the server's order again. The choice lasts for the
// tab's session, and is applied to every update before that is merged into the page.

/** @typedef {{column: number, isDescending: boolean}} Order */

// States sort by their tone, the worst first.
const TONES = ["failed", "degraded", "changing", "stopped", "ready"];
// A number with a unit, at the start of a cell.
const QUANTITY = /^(\d+(?:\.\d+)?) ?([A-Za-z%]*)(?:\/s)?(?:$|[ ,])/;
/** @type {Record<string, number>} */
const FACTORS = {
  "": 1, "%": 1, "of": 1, "core": 1, "cores": 1, "k": 1e3,
  "B": 1, "kB": 1e3, "KB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12,
  "KiB": 2 ** 10, "MiB": 2 ** 20, "GiB": 2 ** 30, "TiB": 2 ** 40,
  "ms": 1e-3, "s": 1, "min": 60, "h": 3600, "d": 86_400,
};
const COLLATOR = new Intl.Collator(undefined, { numeric: true });

/**
 * Adds the buttons to the tables that the server has sent, and applies their chosen orders.
 * @param {ParentNode} root
 */
export function prepareTables(root) {
  for (const table of root.querySelectorAll("table")) {
    const rows = [...(table.tBodies[0]?.rows ?? [])];
    const headers = headersOf(table);
    if (table.querySelector("td.end button")) stack(table, rows, headers);
    // A row that spans columns belongs to the one above it.
    if (rows.length < 2 || rows.some((row) => row.cells.length !== headers.length)) continue;

    rows.forEach((row, index) => (row.dataset.position = String(index)));
    for (const header of headers.filter((it) => !it.childElementCount && it.textContent)) {
      const button = Object.assign(document.createElement("button"), { type: "button", className: "sort" });
      button.append(...header.childNodes);
      header.append(button);
    }
    sort(table);
  }
}

/**
 * On a phone, a table's pinned buttons would cover its columns. Each row becomes a few lines there, and so each cell
 * needs its column's name.
 * @param {HTMLTableElement} table
 * @param {HTMLTableRowElement[]} rows
 * @param {HTMLTableCellElement[]} headers
 */
function stack(table, rows, headers) {
  table.classList.add("stacked");
  for (const cell of rows.flatMap((row) => [...row.cells].slice(1))) {
    cell.dataset.column = headers[cell.cellIndex]?.textContent ?? "";
    cell.classList.toggle("blank-cell", !cell.textContent?.trim());
  }
}

/** @param {HTMLTableElement} table */
function headersOf(table) {
  return [...(table.tHead?.rows[0]?.cells ?? [])];
}

/** @param {HTMLTableElement} table */
function storageKey(table) {
  return `sort ${location.pathname} ${headersOf(table).map((header) => header.textContent).join()}`;
}

/**
 * @param {HTMLTableElement} table
 * @returns {Order | null}
 */
function orderOf(table) {
  return JSON.parse(sessionStorage.getItem(storageKey(table)) ?? "null");
}

/** @param {HTMLTableElement} table */
function sort(table) {
  const order = orderOf(table);
  headersOf(table).forEach((header, column) => {
    if (column === order?.column) header.setAttribute("aria-sort", order.isDescending ? "descending" : "ascending");
    else header.removeAttribute("aria-sort");
  });

  const body = table.tBodies[0];
  const rows = [...(body?.rows ?? [])].map((row) => ({
    row,
    position: Number(row.dataset.position),
    value: order ? valueOf(row.cells[order.column]) : null,
  }));
  rows.sort((a, b) => compare(a.value, b.value, order?.isDescending ?? false) || a.position - b.position);
  body?.append(...rows.map(({ row }) => row));
}

/**
 * Empty cells come last in both directions.
 * @param {string | number | null} a
 * @param {string | number | null} b
 * @param {boolean} isDescending
 */
function compare(a, b, isDescending) {
  if (a === null || b === null) return Number(a === null) - Number(b === null);
  const difference = typeof a === "number" && typeof b === "number" ? a - b : COLLATOR.compare(String(a), String(b));
  return isDescending ? -difference : difference;
}

/** @param {HTMLTableCellElement | undefined} cell */
function valueOf(cell) {
  const text = cell?.textContent?.trim() ?? "";
  if (!cell || text === "" || text === "–") return null;

  const first = cell.firstChild instanceof Element ? cell.firstChild : null;
  if (first instanceof HTMLTimeElement) return Date.parse(first.dateTime);
  if (first?.matches(".badge")) return `${TONES.findIndex((tone) => first.classList.contains(tone))} ${text}`;

  const [, amount, unit = ""] = QUANTITY.exec(text) ?? [];
  const factor = FACTORS[unit];
  return amount && typeof factor === "number" ? Number(amount) * factor : text;
}

document.addEventListener("click", ({ target }) => {
  const header = target instanceof Element && target.matches("th .sort") ? target.closest("th") : null;
  const table = header?.closest("table");
  if (!header || !table) return;

  const order = orderOf(table);
  const isSame = order?.column === header.cellIndex;
  const next = isSame && order?.isDescending ? null : { column: header.cellIndex, isDescending: isSame };
  sessionStorage.setItem(storageKey(table), JSON.stringify(next));
  sort(table);
});
