// The reader's own actions. For each one, the server reruns the simulation with all previous actions and the new one.

import { byId, make, setText } from "./dom.js";
import { connectionOf, Run } from "./run.js";

/** Returns a button that calls `click`. */
export function button(text, click, className = "quiet") {
  const element = make("button", className, text);
  element.addEventListener("click", click);
  return element;
}

/** Describes the end of a run: the leader, and whether each command was committed. */
function outcome(run, begin) {
  const servers = run.serversAt(run.end);
  const leader = servers.find(({ role }) => role === "leader");
  const committed = servers.flatMap(({ commit, log }) => log.slice(0, commit).map(({ text }) => text));
  const commands = run.actions.filter(([at, action]) => at >= begin && action.startsWith("command "));
  const fates = commands.map(([, action]) => action.split(" ")[2])
    .map((command) => ` "${command}" is ${committed.includes(command) ? "" : "not "}committed.`);
  const state = leader ? `n${leader.number} is the leader of term ${leader.term} and reaches a majority, so the cluster is available.`
    : "there is no leader, so the cluster accepts no commands.";
  return `Five seconds later, ${state}${fates.join("")} You can act again.`;
}

export class WhatIf {
  /** `load` is called with each new run. */
  constructor(player, load) {
    this.player = player;
    this.load = load;
    byId("target").addEventListener("change", () => this.select(byId("target").value));
  }

  /** Offers the servers and connections of a lesson. */
  offer(lesson, servers) {
    this.lesson = lesson;
    this.selected = null;
    const pairs = servers.flatMap((one) => servers.filter((other) => other > one).map((other) => [one, other]));
    byId("target").replaceChildren(
      ...servers.map((one) => new Option(`n${one}`, one)),
      ...pairs.map(([one, other]) => new Option(`n${one}–n${other}`, connectionOf(one, other))));
  }

  select(target) {
    this.selected = byId("target").value = target;
    this.player.pause();
    this.player.show();
  }

  /** Shows the buttons for the selected server or connection. */
  show() {
    const actions = this.possibleActions(byId("target").value);
    const key = actions.join();
    if (key === this.shown) return;
    this.shown = key;
    const list = byId("actions");
    const hadFocus = list.contains(document.activeElement);
    list.replaceChildren(...actions.map(([text, action]) => button(text, () => this.act(action))));
    if (hadFocus) list.firstChild.focus();
  }

  possibleActions(target) {
    const { run, time } = this.player;
    const faults = run.faultsAt(time);
    const heal = faults.size ? [["Repair all", "heal"]] : [];
    if (target.includes(" ")) {
      const fault = faults.get(target);
      const cut = fault === "cut" ? [] : [["Cut", `cut ${target}`]];
      return [...cut, fault ? ["Repair", `repair ${target}`] : ["Slow down", `slow ${target}`], ...heal];
    }
    const { role, timeout } = run.serversAt(time)[target - 1];
    if (role === "down") return [["Restart", `restart ${target}`], ...heal];
    const number = 1 + run.actions.filter(([at, action]) => at <= time && action.includes(" y=")).length;
    return [
      ["Kill", `kill ${target}`],
      ["Isolate", `isolate ${target}`],
      [`Send y=${number}`, `command ${target} y=${number}`],
      ...(this.lesson.name === "snapshots" ? [["Snapshot", `snapshot ${target}`]] : []),
      ...(this.lesson.name === "reads" ? [["Read x", `read ${target}`]] : []),
      ...(timeout ? [["Time out", `timeout ${target}`]] : []),
      ...heal,
    ];
  }

  async act(action) {
    this.player.pause();
    const { run: old, place } = this.player;
    const time = Math.floor(this.player.time);
    const actions = [...old.actions.filter(([at]) => at <= time), [time, action]];
    const { name: lesson, seed } = this.lesson;
    try {
      const response = await fetch("/run", {
        method: "POST",
        // A form of another site cannot send this type.
        headers: { "content-type": "application/octet-stream" },
        body: JSON.stringify({ lesson, seed, actions }),
      });
      const answer = await response.json();
      setText(byId("problem"), answer.error?.what ?? "");
      if (answer.error) return;
      // Earlier steps keep the lesson's explanations. Narrated events are taken from the new run, because they may
      // say that an entry will never be committed.
      const isSame = (one, other) => one.at === other.at && (one.text.startsWith(other.text) || other.text.startsWith(one.text));
      const past = old.events.slice(0, place + 1).map((told) => answer.events.find((event) => isSame(event, told)) ?? told);
      const later = answer.events.filter((event) => event.at >= time && !past.includes(event));
      const text = outcome(new Run(answer, this.lesson), this.lesson.run.begin);
      const end = { ...answer.events.at(-1), at: answer.end, host: null, rule: null, text };
      const run = new Run({ ...answer, events: [...past, ...later, end] }, this.lesson);
      run.first = Math.min(old.first, past.length);
      this.load(run, past.length);
    } catch {
      setText(byId("problem"), "The simulator is not responding. Check that raft learn or raft dev is still running.");
    }
  }
}
