// Buttons that inject faults. Only `raft dev` shows them.

import { ask } from "./api.js";
import { byId, make, setAttribute, setText } from "./dom.js";

const REFRESH_MS = 1000;

const rows = new Map();

export function startFaults() {
  byId("faults").hidden = false;
  byId("heal").addEventListener("click", healAll);
  byId("slow").addEventListener("change", (event) => act({ ask: event.target.checked ? "slow" : "normal" }));
  refresh();
  // Poll, because commands in a terminal can also inject faults.
  setInterval(refresh, REFRESH_MS);
}

function askDev(message) {
  return ask("/v1/dev", message).catch((failure) => ({ error: { what: failure.message } }));
}

async function act(request) {
  setText(byId("fault-problem"), (await askDev(request)).error?.what ?? "");
  refresh();
}

async function healAll() {
  await act({ ask: "heal" });
  const { servers = [] } = await askDev({ ask: "faults" });
  for (const { address, state } of servers) if (state === "down") await act({ ask: "restart", server: address });
}

async function refresh() {
  const { servers, is_slow } = await askDev({ ask: "faults" });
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
    const element = make("button", "quiet small", text);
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
