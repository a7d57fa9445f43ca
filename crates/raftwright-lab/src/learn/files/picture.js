// The ring and the logs of the live page, with timers, all connections, and single messages.

import { byId, setAttribute, setTerm, setText, shape } from "./dom.js";
import { Logs } from "./logs.js";
import { Ring } from "./ring.js";
import { connectionOf } from "./run.js";

/** Longest election timeout in milliseconds: a full circle. */
const TIMEOUT_MAX = 2000;

/** Distance from the centre of a server at which messages appear. */
const EDGE = 40;

const DIAMOND = "M0-8 8 0 0 8-8 0z";
const MESSAGES = {
  entry: ["circle", { r: 7 }],
  beat: ["circle", { r: 3.5 }],
  ack: ["circle", { r: 4 }],
  ask: ["path", { d: DIAMOND }],
  vote: ["path", { d: DIAMOND }],
  no: ["path", { d: "M-5-5 5 5M5-5-5 5" }],
};

export class Picture {
  /** `select` is called with the server or connection that somebody clicks: `2` or `1 3`. */
  constructor(run, select) {
    byId("ring").replaceChildren();
    byId("logs").replaceChildren();
    this.ring = new Ring(byId("ring"));
    this.logs = new Logs(byId("logs"), byId("logs-frame"));
    this.ring.place(run.stateAt(0));
    this.connections = new Map();
    const layer = shape("g");
    this.ring.orbit.replaceWith(layer);
    for (const one of run.servers) {
      const node = this.ring.nodes.get(`n${one}`);
      node.timer = shape("circle", { class: "timer", r: 37, pathLength: TIMEOUT_MAX });
      node.group.prepend(shape("circle", { class: "spot", r: 46 }), node.timer);
      node.group.addEventListener("click", () => select(String(one)));
      for (const other of run.servers.filter((other) => other > one)) {
        const [name, d] = [connectionOf(one, other), this.ring.edge(`n${one}`, `n${other}`).getAttribute("d")];
        const connection = shape("g", { class: "connection", "data-name": name },
          shape("path", { class: "target", d }), shape("path", { class: "wire", d }));
        connection.addEventListener("click", () => select(name));
        this.connections.set(name, connection);
        layer.append(connection);
      }
    }
  }

  /** Shows a run at a time. `host` acts at this moment, and `selected` was clicked. */
  show(run, time, host, selected) {
    const state = run.stateAt(time);
    this.ring.show(state);
    for (const member of state.members) {
      const { group, role, timer } = this.ring.nodes.get(member.address);
      const { term, role: word } = member.status;
      setText(group.querySelector(".address"), word);
      setText(role, term ? `term ${term}` : "");
      setAttribute(timer, "stroke-dasharray", `${Math.max(0, member.timeout - time)} ${TIMEOUT_MAX}`);
      setAttribute(group, "data-acts", member.id - 1 === host);
      setAttribute(group, "data-selected", String(member.id) === selected);
    }
    const faults = run.faultsAt(time);
    for (const [name, connection] of this.connections) {
      setAttribute(connection, "data-state", faults.get(name) ?? "up");
      setAttribute(connection, "data-selected", name === selected);
    }
    this.ring.pulseLayer.replaceChildren(...run.messagesAt(time).map((message) => this.message(message)));
    this.logs.showAll(state);
  }

  message({ from, to, kind, term, part }) {
    const path = this.connections.get(connectionOf(from, to)).lastChild;
    const way = path.getTotalLength() - 2 * EDGE;
    const { x, y } = path.getPointAtLength(EDGE + way * (from < to ? part : 1 - part));
    const [tag, attributes] = MESSAGES[kind];
    const element = shape(tag, { ...attributes, class: `pulse pulse-${kind}`, transform: `translate(${x} ${y})` });
    setTerm(element, term);
    return element;
  }
}
