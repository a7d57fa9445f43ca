// The list of events.

import { byId, make } from "./dom.js";

/** Several members report the same election. Identical events within this time are merged. */
const SAME_MS = 5000;

const SHOWN_MAX = 120;

const KINDS = {
  role: "leadership", vote: "vote", membership: "members", snapshot: "snapshot", link: "connection",
  notice: "notice", watch: "health", log: "log repair", problem: "problem",
};

let shownLast = null;
let shownIncidents = "";

export function showEvents(state) {
  const newest = state.events.at(-1) ?? null;
  const incidents = state.incidents.map(incidentEvent);
  const texts = incidents.map(({ text }) => text).join();
  if (newest === shownLast && newest !== null && texts === shownIncidents) return;
  [shownLast, shownIncidents] = [newest, texts];
  const groups = [...grouped(state.events), ...incidents].sort((a, b) => a.time - b.time);
  const lines = groups.slice(-SHOWN_MAX).reverse().map(line);
  if (!lines.length) lines.push(make("li", "empty", "Nothing has happened yet."));
  const list = byId("events");
  const top = list.scrollTop;
  list.replaceChildren(...lines);
  list.scrollTop = top;
}

function incidentEvent({ time, lasted_ms: lastedMs, text, members }) {
  const end = lastedMs === null ? "still going on" : `ended after ${Math.round(lastedMs / 1000)} s`;
  return { time, kind: "problem", text: `${text} (${end})`, members };
}

/** Sorts events by time, and merges those that several members reported. */
function grouped(events) {
  const groups = [];
  for (const event of [...events].sort((a, b) => a.time - b.time)) {
    const same = groups.findLast((group) =>
      group.kind === event.kind && group.text === event.text && event.time - group.time < SAME_MS);
    if (same) same.members.add(event.member);
    else groups.push({ ...event, members: new Set([event.member]) });
  }
  return groups;
}

function line(event) {
  const when = new Date(event.time);
  const isOld = event.kind === "problem" || when.toDateString() !== new Date().toDateString();
  const date = isOld ? `${when.toLocaleDateString([], { month: "short", day: "numeric" })} ` : "";
  const time = make("time", "", date + when.toLocaleTimeString([], { hour12: false }));
  time.dateTime = when.toISOString();
  const seen = ["watch", "log"].includes(event.kind) ? "" : `at ${[...event.members].sort().join(", ")}`;
  const item = make("li", "", time, make("span", "kind", KINDS[event.kind] ?? event.kind),
    make("p", "", event.text), make("span", "seen", seen));
  item.dataset.kind = event.kind;
  return item;
}
