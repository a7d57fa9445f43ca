// A recorded run: the state of servers, connections, messages and the client at any time.

import { byId } from "./dom.js";

export const course = JSON.parse(byId("data").textContent);

/** All ideas, in the order in which the stories introduce them. */
const IDEAS = course.lessons.flatMap(({ ideas }) => ideas);

/** The idea that each kind of message belongs to. */
const MESSAGE_IDEAS = { entry: "Replication", ack: "Ack", beat: "Heartbeat", ask: "VoteRequest", vote: "Vote", no: "Index" };

/** Milliseconds of the run for which the answer to the client is shown. */
const ANSWER_MS = 40;

/** Whether the reader knows an idea at an event. */
export function knows(event, idea) {
  return IDEAS.indexOf(idea) <= IDEAS.indexOf(event.idea);
}

/** Name of the connection between two servers, such as `1 3`. */
export function connectionOf(one, other) {
  return `${Math.min(one, other)} ${Math.max(one, other)}`;
}

export class Run {
  constructor(data, lesson) {
    Object.assign(this, data);
    /** Numbers of the servers, from 1 on. */
    this.servers = Array.from({ length: lesson.servers }, (_, host) => host + 1);
    /** Place of the event with which the replay begins: an explanation. */
    this.first = this.events.findIndex((event) => event.at === this.begin && event.host === null);
    this.calls = data.calls.filter(([sent]) => sent >= lesson.run.begin);
    this.logs = data.logs.map((log) => log.map(([term, kind, text]) => ({ term, kind, text })));
    this.messages = data.messages.map(([sent, arrived, from, to, kind, term]) => {
      const cause = kind === "ack" && data.messages.findLast(([, at, , receiver]) => at <= sent && receiver === from);
      return { sent, arrived, from: from + 1, to: to + 1, kind, term, idea: MESSAGE_IDEAS[cause?.[4] === "beat" ? "beat" : kind] };
    });
  }

  /** Place of the last event up to a time. */
  eventAt(time) {
    return this.events.findLastIndex((event) => event.at <= time);
  }

  /** The servers at a time. `value` is the last command for x that a server has applied. */
  serversAt(time) {
    return this.servers.map((number) => {
      const found = this.states.findLast(([at, host]) => at <= time && host === number - 1);
      const [, , role = "down", term = 0, commit = 0, timeout = 0, place] = found ?? [];
      const log = this.logs[place] ?? [];
      const applied = role === "down" ? [] : log.slice(0, commit);
      return { number, role, term, commit, timeout, log, value: applied.findLast(({ text }) => text.startsWith("x="))?.text };
    });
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

  /** The messages that are under way between two times, as far as the reader knows their kinds at an event. */
  messagesIn(from, to, event) {
    return this.messages.filter(({ sent, arrived, idea }) => sent <= to && from < arrived && knows(event, idea));
  }

  /** The client's command at a time, which is `sent`, `confirmed` or `failed`. */
  callAt(time) {
    const [, server, text, end] = this.calls.findLast(([sent]) => sent <= time) ?? [];
    const [at, isConfirmed] = end ?? [Infinity];
    if (!server || time > at + ANSWER_MS) return null;
    return { server, text, state: time < at ? "sent" : isConfirmed ? "confirmed" : "failed" };
  }
}
