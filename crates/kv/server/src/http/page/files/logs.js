// Shows the end of every member's log, with a row per member and a column per index, as in the figures of the
// Raft paper. An index is hidden if it holds a session entry in every log that has it.

import { make, setTerm, setText } from "./dom.js";
import { explain } from "./glossary.js";

/** Widths in pixels. NAME_WIDTH is an estimate that is used until the first row exists. */
const NAME_WIDTH = 90;
const ENTRY_WIDTH = 104;
const ENTRY_WIDTH_NARROW = 68;

/** New entries are highlighted only if at most this many arrive at once. */
const FRESH_MAX = 4;

/** Labels of entries that have no text. */
const WORDS = { noop: "no-op" };

/** Labels and tooltips for entries whose content is unavailable. Members report only the entries that they have in memory. */
const HIDDEN = {
  unknown: ["unknown", "unknown: this member is not responding. A crash does not erase its log"],
  disk: ["on disk", `on disk. ${explain("on disk")}`],
  snapshot: ["in snapshot", "in this member's snapshot, which has replaced the entry"],
};

export class Logs {
  constructor(table, frame) {
    this.frame = frame;
    this.numbers = make("tr", "", make("th"));
    this.body = make("tbody");
    table.append(make("thead", "", this.numbers), this.body);
    this.rows = new Map();
    this.heads = new Map();
  }

  show(state) {
    const narrow = this.frame.clientWidth < 560;
    const name = this.body.querySelector("th")?.offsetWidth || NAME_WIDTH;
    const room = this.frame.clientWidth - name - 1;
    const count = Math.max(1, Math.floor(room / (narrow ? ENTRY_WIDTH_NARROW : ENTRY_WIDTH)));
    this.showIndexes(state, shownIndexes(state, count), Math.floor(room / count));
  }

  showIndexes(state, indexes, width) {
    this.showNumbers(indexes, width);
    const wanted = new Set(state.members.map((member) => member.address));
    for (const [address, row] of this.rows) {
      if (wanted.has(address)) continue;
      row.line.remove();
      this.rows.delete(address);
    }
    for (const [place, member] of state.members.entries()) {
      const row = this.rows.get(member.address) ?? this.newRow(member.address);
      if (this.body.children[place] !== row.line) {
        this.body.insertBefore(row.line, this.body.children[place] ?? null);
      }
      this.showRow(row, member, indexes, width);
    }
  }

  newRow(address) {
    const marks = make("small");
    const head = make("th", "", address, marks);
    head.scope = "row";
    const line = make("tr", "", head);
    const row = { line, marks, cells: new Map(), last: null };
    this.rows.set(address, row);
    return row;
  }

  showNumbers(indexes, width) {
    keyed(this.numbers, this.heads, indexes, (index) => {
      const head = make("th", "", String(index));
      head.scope = "col";
      return head;
    });
    for (const head of this.heads.values()) head.style.width = `${width}px`;
  }

  showRow(row, member, indexes, width) {
    const status = member.status;
    const silent = member.error === "down" ? "down" : member.error && "no answer";
    row.line.dataset.address = member.address;
    setText(row.marks, silent || (status ? `${status.last_index} ${status.last_index === 1 ? "entry" : "entries"}` : "connecting"));
    keyed(row.line, row.cells, indexes, () => make("td", "", make("div", "entry"), make("div", "flag", make("span"))));
    const entries = new Map(member.tail.map((entry) => [entry[0], entry]));
    const arrived = row.last === null ? 0 : (status?.last_index ?? 0) - row.last;
    for (const [place, index] of indexes.entries()) {
      const cell = row.cells.get(index);
      cell.firstChild.style.width = `${width - 5}px`;
      fill(cell, index, entries.get(index), member);
      setText(cell.lastChild.firstChild, marksOf(index, indexes[place + 1], status, member.error));
      const isFresh = arrived > 0 && arrived <= FRESH_MAX && index > row.last && entries.has(index);
      if (isFresh) cell.firstChild.classList.add("fresh");
    }
    row.last = status?.last_index ?? row.last;
  }
}

/** Returns the last `count` indexes to display. */
function shownIndexes(state, count) {
  const last = Math.max(1, state.highest("last_index"));
  const first = Math.max(1, last - state.tailMax + 1);
  const kinds = new Map();
  for (const member of state.members) {
    for (const [index, , kind] of member.tail) kinds.set(index, (kinds.get(index) ?? new Set()).add(kind));
  }
  const all = Array.from({ length: last - first + 1 }, (_, place) => first + place);
  const isSession = (index) => kinds.get(index)?.size === 1 && kinds.get(index).has("session");
  const shown = all.filter((index) => !isSession(index));
  return (shown.length ? shown : all).slice(-count);
}

/** Keeps one child of `parent` for each index, in order, after its first child. */
function keyed(parent, children, indexes, create) {
  const wanted = new Set(indexes);
  for (const [index, child] of children) {
    if (wanted.has(index)) continue;
    child.remove();
    children.delete(index);
  }
  indexes.forEach((index, place) => {
    let child = children.get(index);
    if (!child) {
      child = create(index);
      children.set(index, child);
    }
    const there = parent.children[place + 1] ?? null;
    if (there !== child) parent.insertBefore(child, there);
  });
}

function fill(cell, index, entry, member) {
  const box = cell.firstChild;
  const status = member.status;
  const [, term, kind, text, size] = entry ?? [];
  const state = stateOf(index, entry, member);
  const key = entry ? `${term} ${kind} ${text}` : state;
  if (box.dataset.key !== key) {
    box.dataset.key = key;
    box.dataset.kind = kind ?? "";
    if (entry) {
      setTerm(box, term);
      const [head, words] = labels(term, kind, text);
      box.replaceChildren(make("i", "", head), make("b", "", words || "…"));
      box.title = `index ${index}, term ${term}, ${kind}${size === undefined ? "" : `, ${size} bytes`}${text ? `: ${text}` : ""}`;
      if (kind === "noop") box.title += `. ${explain("no-op")}`;
    } else {
      const [words, title] = HIDDEN[state] ?? [];
      box.replaceChildren(...(words ? [make("b", "", words)] : []));
      box.title = title ? `index ${index} is ${title}` : "";
    }
  }
  if (box.dataset.state !== state) box.dataset.state = state;
}

/** Returns the two lines of text in an entry's box. */
function labels(term, kind, text) {
  return kind === "session" ? ["session", text] : [`term ${term}`, WORDS[kind] ?? text];
}

function stateOf(index, entry, { status, error }) {
  if (!status) return "unknown";
  // A member may have stored more entries since its last response.
  if (index > status.last_index) return error ? "unknown" : "none";
  if (!entry) return index <= status.log_start ? "snapshot" : "disk";
  if (index <= status.applied_index) return "applied";
  if (index <= status.commit_index) return "committed";
  return "open";
}

/** Returns the commit and applied markers that point at this index, or at a hidden index before `next`. */
function marksOf(index, next, status, error) {
  if (!status || error) return "";
  const stands = (mark) => index <= mark && (next === undefined || mark < next);
  const marks = [];
  if (stands(status.commit_index)) marks.push("commit");
  if (stands(status.applied_index)) marks.push("applied");
  return marks.length ? `${marks.join(" = ")} ▴` : "";
}
