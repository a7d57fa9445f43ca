// A recorded run: the state of servers, connections and messages at any time.

import { State } from "./state.js";

/** Name of the connection between two servers, such as `1 3`. */
export function connectionOf(one, other) {
  return `${Math.min(one, other)} ${Math.max(one, other)}`;
}

export class Run {
  constructor(data, servers) {
    Object.assign(this, data);
    /** Numbers of the servers, from 1 on. */
    this.servers = Array.from({ length: servers }, (_, host) => host + 1);
    /** Place of the event with which the replay begins: an explanation, if there is one then. */
    const isFirst = (event) => event.at >= this.begin;
    const explanation = this.events.findIndex((event) => event.at === this.begin && event.host === null);
    this.first = explanation >= 0 ? explanation : Math.max(0, this.events.findIndex(isFirst));
  }

  /** Place of the last event up to a time; -1 before the first one. */
  eventAt(time) {
    return this.events.findLastIndex((event) => event.at <= time);
  }

  /** The cluster at a time, in the form that the ring and the logs of the live page show. */
  stateAt(time) {
    const state = new State();
    state.tailMax = Infinity;
    state.members = this.servers.map((number) => {
      const found = this.states.findLast(([at, host]) => at <= time && host === number - 1);
      const [, , role = "down", term = 0, commit = 0, timeout = 0, log] = found ?? [];
      const tail = (this.logs[log] ?? []).map((entry, place) => [place + 1, ...entry]);
      const status = { role, term, last_index: tail.length, commit_index: commit, applied_index: commit };
      return { address: `n${number}`, id: number, voter: true, error: role === "down" && "down", status, tail, timeout };
    });
    return state;
  }

  /** The connections that are `cut` or `slow` at a time. */
  faultsAt(time) {
    const faults = new Map();
    for (const [, action] of this.actions.filter(([at]) => at <= time)) {
      const [verb, one, other] = action.split(" ");
      if (verb === "heal") faults.clear();
      if (verb === "repair") faults.delete(connectionOf(one, other));
      if (verb === "cut") faults.set(connectionOf(one, other), "cut");
      if (verb === "slow" && !faults.has(connectionOf(one, other))) faults.set(connectionOf(one, other), "slow");
      if (verb === "isolate") this.servers.forEach((server) => faults.set(connectionOf(one, server), "cut"));
    }
    return faults;
  }

  /** The messages that are under way at a time. `part` is the share of the way that each has covered. */
  messagesAt(time) {
    return this.messages
      .filter(([sent, arrived]) => sent <= time && time < arrived)
      .map(([sent, arrived, from, to, kind, term]) =>
        ({ from: from + 1, to: to + 1, kind, term, part: (time - sent) / (arrived - sent) }));
  }
}
