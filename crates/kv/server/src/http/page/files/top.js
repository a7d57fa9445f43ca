// The Top view. Like `raft top`, it shows which clients cause the load and which keys use the space.

import { ask } from "./api.js";
import { counted } from "./bytes.js";
import { age, byId, bytes, make, micros, setText } from "./dom.js";

/** The refresh interval. Each refresh makes the server connect to all other members. */
const ASK_MS = 2000;

/** A table shows this many rows until the user expands it. */
const ROWS = 7;

/** The weight of a row for each sort order. For the load, 4 KiB count as one call. */
const WEIGHTS = {
  load: (row) => row.calls * 4096 + WEIGHTS.bytes(row),
  calls: (row) => row.calls,
  bytes: (row) => row.received_bytes + row.sent_bytes,
  time: (row) => row.time_us,
};

let dueAt = 0;

/** The IDs of the tables that show all their rows. */
const expanded = new Set();

export const topView = {
  name: "top",
  title: "Top",
  isForAdministrators: true,

  start(session, refreshNow) {
    byId("view-top").addEventListener("change", () => {
      dueAt = 0;
      refreshNow();
    });
    byId("rankings").addEventListener("click", ({ target }) => {
      if (!target.matches("button")) return;
      if (!expanded.delete(target.value)) expanded.add(target.value);
      getSelection().removeAllRanges();
      dueAt = 0;
      refreshNow();
    });
  },

  async refresh() {
    // Replacing the table would clear the user's text selection.
    const isSelected = !getSelection().isCollapsed && byId("rankings").contains(getSelection().anchorNode);
    if (isSelected || performance.now() < dueAt) return;
    dueAt = performance.now() + ASK_MS - 100;
    const depth = byId("top-depth").value;
    const report = await ask(`/v1/top?last=${byId("top-last").value}${depth && `&depth=${depth}`}`).catch((failure) => {
      dueAt = 0;
      throw failure;
    });
    setText(byId("top-summary"), summary(report));
    const focused = byId("rankings").querySelector("button:focus")?.value;
    byId("rankings").replaceChildren(
      loadCard("clients", "Clients", report, clientName),
      loadCard("prefixes", "Prefixes", report, prefixName),
      loadCard("calls", "Calls", report, (row) => [row.call]),
      sizeCard(report.sizes),
      watcherCard(report.watchers),
      slowCard(report.slowest),
    );
    if (focused) byId(`top-${focused}`).querySelector("button")?.focus({ preventScroll: true });
  },
};

function summary(report) {
  const [calls, received, sent] = rates(report.total, report);
  const nameOf = (address) => report.names[address] ?? address;
  const members = `${counted(report.members.length, "member")} (${report.members.map(nameOf).join(", ")})`;
  const parts = [`${calls} calls/s, ${received}/s in, ${sent}/s out at ${members}`];
  if (report.delayed) parts.push(`busy clients had to wait ${counted(report.delayed, "time")}`);
  return [...parts, ...report.missing.map(({ address, error }) => `without ${nameOf(address)}: ${error}`)].join(" · ");
}

function rates(load, report) {
  const [calls, received, sent] = [load.calls, load.received_bytes, load.sent_bytes].map(
    (count) => (count * 1000) / Math.max(1, report.period_ms),
  );
  return [calls.toLocaleString("en", { maximumFractionDigits: calls < 10 ? 1 : 0 }), bytes(received), bytes(sent)];
}

/** Returns a name, and a remark that is shown in a smaller font. */
function clientName({ user, address, agent }) {
  return user ? [`${user} ${address || "(other addresses)"}`, agent] : ["(other clients)"];
}

function prefixName({ prefix }) {
  return [prefix || "(no prefix)"];
}

function loadCard(id, title, report, nameOf) {
  const weigh = WEIGHTS[byId("top-order").value];
  const rows = report[id].map((row) => {
    const [name, remark = ""] = nameOf(row);
    return {
      name: [name, row.failed ? `${row.failed} failed · ${remark}` : remark],
      cells: [...rates(row, report), micros(Math.round(row.time_us / Math.max(1, row.calls)))],
      weight: weigh(row),
    };
  });
  rows.sort((one, other) => other.weight - one.weight);
  return card(id, title, ["calls/s", "in/s", "out/s", "mean"], rows, "There were no such calls.");
}

function sizeCard(sizes) {
  const rows = (sizes?.prefixes ?? []).map((row) => ({
    name: prefixName(row),
    cells: [row.keys.toLocaleString("en"), bytes(row.bytes), bytes(row.history_bytes)],
    weight: row.bytes + row.history_bytes,
  }));
  const old = Date.now() - sizes?.counted_ms;
  const title = old > 5000 ? `Stored, ${age(old)} ago` : "Stored";
  return card("sizes", title, ["keys", "present", "history"], rows, sizes ? "There are no keys." : "The keys are being counted.");
}

function watcherCard(watchers) {
  const rows = watchers.map((row) => ({
    name: [...prefixName(row), clientName(row).join(" ")],
    cells: [row.watchers, counted(row.lag_revisions, "revision")],
  }));
  return card("watchers", "Watchers", ["watchers", "lag"], rows, "There are no watchers.");
}

function slowCard(slowest) {
  const rows = slowest.map((row) => ({
    name: [`${row.call} ${row.key}`, clientName(row).join(" ")],
    cells: [micros(row.time_us), age(Math.max(0, Date.now() - row.ended_ms))],
  }));
  return card("slowest", "Slowest calls", ["time", "ago"], rows, "There were no calls.");
}

/** Builds a table. Rows with a weight get their share, and a bar behind the name. */
function card(id, title, headings, rows, nothing) {
  const whole = rows.reduce((sum, row) => sum + (row.weight ?? 0), 0);
  const lines = rows.slice(0, expanded.has(id) ? rows.length : ROWS).map(({ name: [name, remark = ""], cells, weight }) => {
    const head = make("th", "", make("b", "", name), make("small", "", remark));
    Object.assign(head, { scope: "row", title: `${name} ${remark}` });
    const share = whole ? [`${Math.round((100 * weight) / whole)} %`] : [];
    if (whole) head.style.setProperty("--share", `${(100 * weight) / whole}%`);
    return make("tr", "", head, ...[...cells, ...share].map((cell) => make("td", "", cell)));
  });
  const columns = [make("h2", "", title), ...headings, ...(whole ? ["share"] : [])];
  const head = make("tr", "", ...columns.map((text) => Object.assign(make("th", "", text), { scope: "col" })));
  const content = rows.length
    ? [make("table", "ranking", make("thead", "", head), make("tbody", "", ...lines))]
    : [columns[0], make("p", "nothing", nothing)];
  if (rows.length > ROWS) {
    const label = expanded.has(id) ? `Show only ${ROWS} rows` : `Show all ${rows.length} rows`;
    content.push(Object.assign(make("button", "quiet small", label), { value: id }));
  }
  return Object.assign(make("section", "card", ...content), { id: `top-${id}` });
}
