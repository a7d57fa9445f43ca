// The logs, the lists of voters, and the legend. They show only what the reader knows.

import { byId, make, setTerm } from "./dom.js";
import { knows } from "./run.js";

/** The idea that each kind of entry belongs to. All others are shown with the last idea. */
const ENTRY_IDEAS = { command: "Log", noop: "NoOp", session: "Session" };

/** Least number of columns, so that the entries of short logs keep their size. */
const COLUMNS_MIN = 5;

/** With this many columns, an entry shows only its term, as in the paper. */
const COLUMNS_DENSE = 11;

let shown;

export function showTables({ run, time, event }, servers) {
  showLegend(run, time, event);
  const key = JSON.stringify([event, run.end, servers.map(({ role, commit, log }) => [role === "down", commit, log])]);
  if (key === shown) return;
  shown = key;
  showLogs(run, event, servers);
  byId("lists").replaceChildren(...event.lists.map((list) => voters(list, event.groups)));
}

/** Lists the symbols that the story has shown so far. */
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
  const row = ({ number, role, commit, log }) => {
    const boxes = log.flatMap((entry, place) => (isKnown(entry) ? [box(entry, place < commit, event)] : []));
    const head = Object.assign(make("th", "", `n${number}`, make("small", "", role === "down" ? "down" : "")), { scope: "row" });
    return inGroup(make("tr", "", head, ...columns.map((place) => make("td", "", boxes[place] ?? ""))), number, event.groups);
  };
  const numbers = make("tr", "", make("td"), ...columns.map((place) => make("th", "", knows(event, "Index") ? place + 1 : "")));
  byId("log-table").replaceChildren(make("thead", "", numbers), make("tbody", "", ...servers.map(row)));
  byId("log-table").dataset.dense = count >= COLUMNS_DENSE;
  byId("stage").style.setProperty("--servers", run.servers.length);
  byId("stage").style.setProperty("--columns", count);
  byId("log-card").hidden = !knows(event, "Log");
  byId("log-title").textContent = servers.length > 1 ? "Logs" : "Log";
  byId("borders").hidden = !knows(event, "Commit");
}

function box({ term, kind, text }, isCommitted, event) {
  const head = knows(event, "Term") ? make("i", "", make("span", "", "term "), term) : "";
  const element = make("div", "slot", head, make("b", "", text));
  setTerm(element, head ? term : 1);
  Object.assign(element.dataset, { kind, waits: !isCommitted && knows(event, "Pending") });
  return element;
}

/** Gives an element the colour of a server's group. */
function inGroup(element, number, groups) {
  const place = groups.findIndex(([, numbers]) => numbers.includes(number));
  if (place >= 0) element.dataset.group = place + groups.length;
  return element;
}

/** A list of voters, and the group that has a majority of them. */
function voters([name, numbers], groups) {
  const shares = groups.map(([, group]) => group.filter((number) => numbers.includes(number)));
  const majority = shares.find((share) => 2 * share.length > numbers.length);
  const chips = numbers.map((number) => inGroup(make("b", "", `n${number}`), number, groups));
  const verdict = make("em", "", majority ? `majority: ${majority.map((number) => `n${number}`).join(", ")}` : "");
  return make("li", "", make("span", "", name), ...chips, inGroup(verdict, majority?.[0], groups));
}
