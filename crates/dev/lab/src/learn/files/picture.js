// Draws the cluster: the servers with their election timers, the client, the connections and the messages in flight.

import { byId, setAttribute, setTerm, setText, shape } from "./dom.js";
import { connectionOf, knows } from "./run.js";

/** The longest election timeout in milliseconds, which is drawn as a full circle. */
const TIMEOUT_MAX = 2000;

const RADIUS = 150;
const DISC = 32;

/** The smallest font in the picture, and its minimum size on the screen. A small picture enlarges its labels. */
const FONT = 14;
const FONT_PIXELS_MIN = 11;

/** The width on the screen of the longest label, `pre-candidate`, in that font. */
const LABEL_PIXELS = 84;

/** Distance from the center of a server at which messages appear. */
const EDGE = 46;

const DIAMOND = "M0-9 9 0 0 9-9 0z";
const MESSAGES = {
  entry: ["circle", { r: 9 }],
  beat: ["circle", { r: 5 }],
  ack: ["circle", { r: 5 }],
  ask: ["path", { d: DIAMOND }],
  vote: ["path", { d: DIAMOND }],
  no: ["path", { d: "M-5-5 5 5M5-5-5 5" }],
  snapshot: ["rect", { x: -11, y: -11, width: 22, height: 22, rx: 3 }],
  read: ["path", { d: "M0-9 9 7-9 7z" }],
};

export class Picture {
  /**
   * A click on a server or connection calls `select` with its name, such as `2` or `1 3`. A click on a message calls
   * `pause`, which must not redraw the picture, and then `inspect` with the message.
   */
  constructor(servers, { select, inspect, pause }) {
    Object.assign(this, { inspect, pause });
    this.nodes = new Map(servers.map((number) => [number, newNode(number, (number - 1) / servers.length)]));
    this.connections = new Map();
    for (const [one, node] of this.nodes) {
      node.group.addEventListener("click", () => select(String(one)));
      for (const other of servers.slice(one)) {
        const [name, d] = [connectionOf(one, other), wire(node, this.nodes.get(other))];
        const connection = shape("g", { class: "connection", "data-name": name },
          shape("path", { class: "target", d }), shape("path", { class: "wire", d }));
        connection.addEventListener("click", () => select(name));
        this.connections.set(name, connection);
      }
    }
    byId("wires").replaceChildren(...this.connections.values());
    byId("nodes").replaceChildren(...[...this.nodes.values()].map(({ group }) => group));
  }

  /** Draws a run at a time. `selected` is the server or connection that the reader has clicked. */
  show({ run, time, event }, servers, selected) {
    const isWide = this.frame(servers);
    for (const [number, { group }] of this.nodes) {
      group.toggleAttribute("hidden", number > servers.length);
      setAttribute(group, "data-acts", event.at === time && event.host === number - 1 && servers.length > 1);
      setAttribute(group, "data-selected", String(number) === selected);
    }
    for (const server of servers) showNode(this.nodes.get(server.number), server, time, event, isWide);
    const faults = run.faultsAt(time);
    for (const [name, connection] of this.connections) {
      connection.toggleAttribute("hidden", servers.length === 1);
      setAttribute(connection, "data-state", faults.get(name) ?? "up");
      setAttribute(connection, "data-selected", name === selected);
    }
    byId("groups").replaceChildren(...event.groups.map((group, place) => this.band(group, place + event.groups.length)));
    byId("client").toggleAttribute("hidden", !run.calls.length);
    const call = run.callAt(time);
    byId("call").replaceChildren(...(call ? [arrow(call, this.nodes.get(call.server))] : []));
    byId("messages").replaceChildren(...run.messagesIn(time, time, event).map((message) => this.message(message, time, event)));
    const described = servers.map(({ number }) => this.nodes.get(number).texts.map((text) => text.textContent).join(" "));
    setAttribute(byId("cluster"), "aria-label", described.join(", "));
  }

  /** Zooms to these servers. Returns true if they fit better with labels at their sides than above and below. */
  frame(servers) {
    const [svg, nodes] = [byId("cluster"), servers.map(({ number }) => this.nodes.get(number))];
    const [right, bottom] = [Math.max(100, ...nodes.map(({ x }) => x)), Math.max(0, ...nodes.map(({ y }) => y))];
    const near = DISC + 18;
    const label = (LABEL_PIXELS * 2 * (right + near)) / Math.max(1, svg.clientWidth - 2 * LABEL_PIXELS);
    const [wide, tall] = [[near + Math.max(140, label), 52], [80, 90]].map(([aside, above]) =>
      [-right - aside, -RADIUS - above, 2 * (right + aside), RADIUS + bottom + 2 * above]);
    const scale = ([, , width, height]) => Math.min(svg.clientWidth / width, svg.clientHeight / height);
    const isWide = scale(wide) > scale(tall);
    setAttribute(svg, "viewBox", (isWide ? wide : tall).join(" "));
    const zoom = FONT_PIXELS_MIN / FONT / Math.max(scale(wide), scale(tall));
    svg.style.setProperty("--zoom", Math.min(2.4, Math.max(1, zoom)));
    return isWide;
  }

  /** Returns a band around a group of servers, with its label on the outer side. */
  band([label, numbers], color) {
    const [from, to] = [numbers[0], numbers.at(-1)].map((number) => this.nodes.get(number));
    const middle = { x: (from.x + to.x) / 2, y: (from.y + to.y) / 2 };
    const out = 1 + 110 / Math.hypot(middle.x, middle.y);
    const line = (text, place) => shape("text", { x: middle.x * out, y: middle.y * out - 4, dy: `${1.25 * place}em` }, text);
    return shape("g", { class: "band", "data-group": color },
      shape("path", { d: `M${from.x} ${from.y}L${to.x} ${to.y}` }), ...label.split("\n").map(line));
  }

  message(message, time, event) {
    const { sent, arrived, from, to, kind, term } = message;
    const path = this.connections.get(connectionOf(from, to)).lastChild;
    const [way, part] = [path.getTotalLength() - 2 * EDGE, (time - sent) / (arrived - sent)];
    const { x, y } = path.getPointAtLength(EDGE + way * (from < to ? part : 1 - part));
    const [tag, attributes] = MESSAGES[kind];
    // The invisible circle makes the message large enough for a finger.
    const element = shape("g", { class: "message", transform: `translate(${x} ${y})` },
      shape("circle", { class: "reach", r: 22 }), shape(tag, { ...attributes, class: `pulse pulse-${kind}` }));
    // A moving message is replaced in every frame, so the animation must stop before the click can complete.
    element.addEventListener("pointerdown", () => this.pause());
    element.addEventListener("click", () => this.inspect(message));
    setTerm(element, knows(event, "Term") ? term : 1);
    return element;
  }
}

/** Creates a server. `share` is its position around the ring, from 0 to 1. */
function newNode(number, share) {
  const [x, y] = [Math.sin(2 * Math.PI * share), -Math.cos(2 * Math.PI * share)].map((part) => Math.round(RADIUS * part));
  const texts = ["name", "name value", "address", "role"].map((name) => shape("text", { class: name }));
  const timer = shape("circle", { class: "timer", r: DISC + 7, pathLength: TIMEOUT_MAX });
  const words = shape("g", {}, ...texts.slice(2));
  const group = shape("g", { class: "node", transform: `translate(${x} ${y})` },
    shape("circle", { class: "spot", r: DISC + 15 }), timer, shape("circle", { class: "disc", r: DISC }), ...texts.slice(0, 2), words);
  return { group, timer, words, texts, x, y };
}

function showNode({ group, timer, words, texts, x, y }, server, time, event, isWide) {
  const [name, value, role, term] = texts;
  const word = knows(event, "Leader") || server.role === "down" ? server.role : "";
  setAttribute(group, "data-role", word === "down" ? "silent" : word);
  setTerm(group, (knows(event, "Term") && server.term) || 1);
  setText(name, `n${server.number}`);
  setText(value, server.value ?? "");
  setText(role, word);
  setText(term, knows(event, "Term") && server.term ? `term ${server.term}` : "");
  setAttribute(name, "y", server.value ? "-0.53em" : 0);
  setAttribute(value, "y", "0.65em");
  setAttribute(term, "y", "1.2em");
  setAttribute(timer, "stroke-dasharray", `${knows(event, "Timer") ? Math.max(0, server.timeout - time) : 0} ${TIMEOUT_MAX}`);
  // Labels go on the outside of the ring, where there are no connections.
  const side = Math.sign(x || -y);
  const place = isWide ? [side * (DISC + 18), -2] : [0, y < -RADIUS / 2 ? -DISC - (term.textContent ? 40 : 18) : DISC + 29];
  setAttribute(words, "transform", `translate(${place})`);
  setAttribute(words, "data-side", isWide ? side : 0);
}

/** Returns the path between two servers. It curves if it would otherwise cross the client in the middle. */
function wire(from, to) {
  if (Math.hypot(from.x + to.x, from.y + to.y) > 2) return `M${from.x} ${from.y}L${to.x} ${to.y}`;
  return `M${from.x} ${from.y}Q${from.y * 0.7} ${from.x * 0.7} ${to.x} ${to.y}`;
}

/** Returns an arrow for the client's request to a server, or for the response. */
function arrow({ text, state }, { x, y }) {
  const isLevel = Math.abs(y) < RADIUS / 3;
  const [near, far] = [Math.abs(x) < RADIUS / 3 ? 26 : 42, RADIUS - DISC - 11];
  const d = state === "sent" ? `M${near} 0H${far}m-8-6 8 6-8 6` : `M${far} 0H${near}m8-6-8 6 8 6`;
  const label = { sent: "", confirmed: "✓ ", failed: "✕ " }[state] + text;
  const [share, width] = [(near + far) / 2 / RADIUS, 14 + 9 * label.length];
  return shape("g", { "data-state": state },
    shape("path", { d, transform: `rotate(${(Math.atan2(y, x) * 180) / Math.PI})` }),
    shape("g", { transform: `translate(${x * share} ${y * share - (isLevel ? 22 : 0)})` },
      shape("rect", { x: -width / 2, y: -12, width, height: 24, rx: 12 }), shape("text", {}, label)));
}
