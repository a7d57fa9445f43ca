// The Leases view: the remaining time and the attached keys of each lease.

import { ask } from "./api.js";
import { counted, keyLink, keyText, leaseText } from "./bytes.js";
import { age, byId, make, setAttribute, setText } from "./dom.js";

/** Listing the leases appends a log entry, so the page counts down locally for this long between requests. */
const LIST_MS = 3000;

let list = null;
let rows = new Map();

export const leasesView = {
  name: "leases",
  title: "Leases",

  /** The argument is the first lease ID to show. */
  async refresh(argument) {
    const from = /^[\da-f]{1,16}$/.test(argument) ? BigInt(`0x${argument}`).toString() : "0";
    if (list?.from !== from || performance.now() > list.dueAt) {
      const { rows = [], next } = await ask("/v3/console/leases", { from });
      const at = performance.now();
      list = { from, rows, next, at, dueAt: at + Math.min(LIST_MS, ...rows.map((row) => row.remaining_ms ?? 0)) };
      showList();
    }
    for (const lease of list.rows) {
      const left = Math.max(0, (lease.remaining_ms ?? 0) - (performance.now() - list.at));
      const [time, bar] = rows.get(lease.id).querySelectorAll(".left b, .bar i");
      setText(time, age(left));
      bar.style.width = `${Math.min(100, (100 * left) / (lease.ttl_ms ?? 1))}%`;
    }
  },
};

function showList() {
  const [body, before] = [byId("lease-rows"), rows];
  rows = new Map(list.rows.map((lease) => [lease.id, before.get(lease.id) ?? newRow(lease)]));
  for (const [id, row] of before) if (!rows.has(id)) row.remove();
  for (const [place, { id, ttl_ms = 0, keys = [], count = 0 }] of list.rows.entries()) {
    const row = rows.get(id);
    if (body.children[place] !== row) body.insertBefore(row, body.children[place] ?? null);
    setAttribute(row, "aria-current", id === list.from);
    setText(row.querySelector(".left small"), `of ${age(Number(ttl_ms))}`);
    if (row.shown === `${count} ${keys}`) continue;
    row.shown = `${count} ${keys}`;
    const links = keys.map(atob).map((key) => Object.assign(make("a", "", keyText(key)), { href: keyLink(key) }));
    const rest = count > keys.length ? `and ${counted(count - keys.length, "other key")}` : keys.length ? "" : "no keys";
    row.lastChild.replaceChildren(...links, make("small", "", rest));
  }
  byId("lease-table").hidden = !list.rows.length;
  byId("no-leases").hidden = list.rows.length > 0;
  byId("first-leases").hidden = list.from === "0";
  byId("next-leases").hidden = !list.next;
  byId("next-leases").href = `#leases/${leaseText(list.next ?? 0)}`;
}

function newRow({ id }) {
  const head = Object.assign(make("th", "", leaseText(id)), { scope: "row" });
  const left = make("td", "left", make("b"), " ", make("small"), make("span", "bar", make("i")));
  return make("tr", "", head, left, make("td", "held"));
}
