// A recorded run: the state of servers, connections, messages and the client at any time.

import { byId } from "./dom.js";

export const course = JSON.parse(byId("data").textContent);

/** All ideas, in the order in which the lessons introduce them. */
const IDEAS = course.lessons.flatMap(({ ideas }) => ideas);

/** The idea that each kind of message belongs to. */
const MESSAGE_IDEAS = {
  entry: "Replication", ack: "Ack", beat: "Heartbeat", ask: "VoteRequest", vote: "Vote",
  no: "Index", snapshot: "Index", read: "Index",
};

/** How long the response to the client stays visible, in simulated milliseconds. */
const ANSWER_MS = 40;

/** Returns whether an idea has been introduced by the time of an event. */
export function knows(event, idea) {
  return IDEAS.indexOf(idea) <= IDEAS.indexOf(event.idea);
}

/** Returns the name of the connection between two servers, such as `1 3`. */
export function connectionOf(one, other) {
  return `${Math.min(one, other)} ${Math.max(one, other)}`;
}

export class Run {
  constructor(data, lesson) {
    Object.assign(this, data);
    /** Numbers of the servers, starting at 1. */
    this.servers = Array.from({ length: lesson.servers }, (_, host) => host + 1);
    /** The position of the first event of the replay, which is always an explanation. */
    this.first = this.events.findIndex((event) => event.at === this.begin && event.host === null);
    this.calls = data.calls.filter(([sent]) => sent >= lesson.run.begin);
    this.logs = data.logs.map((log) => log.map(([term, kind, text]) => ({ term, kind, text })));
    this.messages = data.messages.map(([sent, arrived, from, to, kind, term, content]) => {
      const [name, fields] = data.contents[content];
      // An acknowledgment of a heartbeat stays hidden for as long as heartbeats do.
      const cause = kind === "ack" && data.messages.findLast(([, at, , receiver]) => at <= sent && receiver === from);
      const idea = MESSAGE_IDEAS[cause?.[4] === "beat" ? "beat" : kind];
      return { sent, arrived, from: from + 1, to: to + 1, kind, term, name, fields, idea };
    });
  }

  /** Returns the position of the last event at or before a time. */
  eventAt(time) {
    return this.events.findLastIndex((event) => event.at <= time);
  }

  /** Returns the servers at a time. `value` is the last command for x that a server has applied. */
  serversAt(time) {
    return this.servers.map((number) => {
      const found = this.states.findLast(([at, host]) => at <= time && host === number - 1);
      const [, , role = "down", term = 0, commit = 0, timeout = 0, place, compacted = 0, followers = []] = found ?? [];
      const log = this.logs[place] ?? [];
      const applied = role === "down" ? [] : log.slice(0, commit);
      const value = applied.findLast(({ text }) => text.startsWith("x="))?.text;
      return { number, role, term, commit, timeout, log, compacted, followers, value };
    });
  }

  /** Returns the connections that are `cut` or `slow` at a time. */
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

  /** Returns the messages in flight between two times, except for kinds that are not yet introduced at `event`. */
  messagesIn(from, to, event) {
    return this.messages.filter(({ sent, arrived, idea }) => sent <= to && from < arrived && knows(event, idea));
  }

  /** Returns the client's request at a time. Its state is `sent`, `confirmed` or `failed`. */
  callAt(time) {
    const [, server, text, end, value] = this.calls.findLast(([sent]) => sent <= time) ?? [];
    const [at, isConfirmed] = end ?? [Infinity];
    if (!server || time > at + ANSWER_MS) return null;
    return { server, text: time >= at && value ? value : text, state: time < at ? "sent" : isConfirmed ? "confirmed" : "failed" };
  }
}
