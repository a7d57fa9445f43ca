// Buttons that disturb the servers. Only `raft dev` shows them.

import { byId, make, setAttribute, setText } from "./dom.js";

const REFRESH_MS = 1000;

const rows = new Map();
let isStarted = false;

/** Shows the buttons, once it is known that `raft dev` serves the page. */
export function showFaults(state) {
  if (isStarted || !state.time || state.own) return;
  isStarted = true;
  byId("faults").hidden = false;
  byId("heal").addEventListener("click", () => act({ ask: "heal" }));
  byId("slow").addEventListener("change", (event) => act({ ask: event.target.checked ? "slow" : "normal" }));
  refresh();
  // Commands in a terminal change the servers too.
  setInterval(refresh, REFRESH_MS);
}

async function ask(request) {
  try {
    // A form of another site cannot send this type.
    const headers = { "content-type": "application/octet-stream" };
    return await (await fetch("/v1/dev", { method: "POST", headers, body: JSON.stringify(request) })).json();
  } catch {
    return { error: { what: "raft dev does not answer" } };
  }
}

async function act(request) {
  setText(byId("fault-problem"), (await ask(request)).error?.what ?? "");
  refresh();
}

async function refresh() {
  const { servers, is_slow } = await ask({ ask: "faults" });
  if (!servers) return;
  byId("slow").checked = is_slow;
  for (const { address, state } of servers) {
    const row = rows.get(address) ?? newRow(address);
    setAttribute(row, "data-state", state);
    setText(row.lastChild, state === "running" ? "" : state);
  }
}

function newRow(server) {
  const button = (text, verb) => {
    const element = make("button", "quiet", text);
    element.setAttribute("aria-label", `${text} ${server}`);
    element.addEventListener("click", () => act({ ask: verb, server }));
    return element;
  };
  const row = make("li", "", make("b", "", server), button("Kill", "kill"), button("Restart", "restart"),
    button("Pause", "pause"), button("Cut off", "cut"), make("span"));
  rows.set(server, row);
  byId("fault-rows").append(row);
  return row;
}
