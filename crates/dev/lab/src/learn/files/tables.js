// Draws the logs, the lists of voters and the legend. Ideas that no lesson has introduced yet stay hidden.

import { byId, make, setTerm } from "./dom.js";
import { knows } from "./run.js";

/** The idea that each kind of entry belongs to. All other kinds appear together with the indexes. */
const ENTRY_IDEAS = { command: "Log", noop: "NoOp", session: "Session" };

/** The minimum number of columns, so that the entries of short logs keep their size. */
const COLUMNS_MIN = 5;

/** With this many columns, an entry shows only its term, as in the paper. */
const COLUMNS_DENSE = 11;

/** The leader's state for each follower. */
const PROGRESS = {
  next: "The index of the next entry that the leader will send to this follower. It advances as soon as entries are sent.",
  match: "The highest index that the leader knows to be replicated on this follower. Unlike in the paper, where it only grows, it is reset to 0 when the connection to the follower closes or opens.",
};

let shown;

export function showTables({ run, time, event }, servers) {
  showLegend(run, time, event);
  const key = JSON.stringify([event, run.end, servers.map(({ timeout, ...visible }) => visible)]);
  if (key === shown) return;
  shown = key;
  showLogs(run, event, servers);
  byId("lists").replaceChildren(...event.lists.map((list) => voters(list, event.groups)));
}

/** Lists the symbols that the lesson has shown so far. */
function showLegend(run, time, event) {
  const begin = run.events[run.first].at;
  const symbols = new Set([...run.messagesIn(begin, time, event).map(({ kind }) => kind), ...run.faultsAt(time).values()]);
  if (knows(event, "Timer")) symbols.add("timer");
  for (const item of byId("symbols").children) item.hidden = !symbols.has(item.dataset.symbol);
}

function showLogs(run, event, servers) {
  const isKnown = ({ kind }) => knows(event, ENTRY_IDEAS[kind] ?? "Index");
  const count = Math.max(COLUMNS_MIN, ...run.logs.map((log) => log.filter(isKnown).length));
  const columns = Array.from({ length: count }, (_, place) => place);
  // A deposed leader may not know yet that there is a leader in a later term.
  const [leader] = servers.filter(({ role }) => role === "leader").sort((one, other) => other.term - one.term);
  const hasProgress = knows(event, "Progress");
  const row = ({ number, role, commit, log, compacted }) => {
    const boxes = log.flatMap((entry, place) => (isKnown(entry) ? [box(entry, place < commit, event)] : []));
    const cells = columns.slice(compacted).map((place) => make("td", "", boxes[place] ?? ""));
    if (compacted) cells.unshift(snapshotCell(compacted, log[compacted - 1].term));
    if (hasProgress) cells.push(...progressCells(leader, number));
    const head = Object.assign(make("th", "", `n${number}`, make("small", "", role === "down" ? "down" : "")), { scope: "row" });
    return inGroup(make("tr", "", head, ...cells), number, event.groups);
  };
  const numbers = make("tr", "", make("td"), ...columns.map((place) => make("th", "", knows(event, "Index") ? place + 1 : "")));
  if (hasProgress) numbers.append(...Object.entries(PROGRESS).map(progressHeading));
  byId("log-table").replaceChildren(make("thead", "", numbers), make("tbody", "", ...servers.map(row)));
  byId("log-table").dataset.dense = count >= COLUMNS_DENSE;
  byId("stage").style.setProperty("--servers", run.servers.length);
  byId("stage").style.setProperty("--columns", count);
  byId("log-card").hidden = !knows(event, "Log");
  byId("log-title").textContent = servers.length > 1 ? "Logs" : "Log";
  byId("borders").hidden = !knows(event, "Commit");
}

/** Returns one cell that spans all entries that log compaction has discarded. */
function snapshotCell(index, term) {
  const element = make("div", "slot", make("b", "", "snapshot"), make("i", "", `up to index ${index}, term ${term}`));
  element.dataset.kind = "snapshot";
  setTerm(element, term);
  return Object.assign(make("td", "", element), { colSpan: index });
}

function progressHeading([name, title]) {
  return Object.assign(make("th", "progress", name, make("span", "", "Index")), { scope: "col", title });
}

/** Returns the cells with the leader's nextIndex and matchIndex for a server. */
function progressCells(leader, number) {
  if (leader?.number === number) return [Object.assign(make("td", "progress owner", "leader"), { colSpan: 2 })];
  const [, next = "–", match = "–"] = leader?.followers.find(([follower]) => follower === number) ?? [];
  return [make("td", "progress", next), make("td", "progress", match)];
}

function box({ term, kind, text }, isCommitted, event) {
  const head = knows(event, "Term") ? make("i", "", make("span", "", "term "), term) : "";
  const element = make("div", "slot", head, make("b", "", text));
  setTerm(element, head ? term : 1);
  Object.assign(element.dataset, { kind, waits: !isCommitted && knows(event, "Pending") });
  return element;
}

/** Gives an element the color of a server's group. */
function inGroup(element, number, groups) {
  const place = groups.findIndex(([, numbers]) => numbers.includes(number));
  if (place >= 0) element.dataset.group = place + groups.length;
  return element;
}

/** Returns a list of voters, and names the group that has a majority of them. */
function voters([name, numbers], groups) {
  const shares = groups.map(([, group]) => group.filter((number) => numbers.includes(number)));
  const majority = shares.find((share) => 2 * share.length > numbers.length);
  const chips = numbers.map((number) => inGroup(make("b", "", `n${number}`), number, groups));
  const verdict = make("em", "", majority ? `majority: ${majority.map((number) => `n${number}`).join(", ")}` : "");
  return make("li", "", make("span", "", name), ...chips, inGroup(verdict, majority?.[0], groups));
}
