// The live page: takes pictures of the cluster and shows them.

import { startAppending } from "./append.js";
import { byId, setText } from "./dom.js";
import { showEvents } from "./events.js";
import { showFaults } from "./faults.js";
import { Logs } from "./logs.js";
import { showMembers, showStore, showSummary } from "./members.js";
import { latencyPlot, ratePlot } from "./plot.js";
import { Ring } from "./ring.js";
import { follow } from "./source.js";
import { State } from "./state.js";

const state = new State();
const ring = new Ring(byId("ring"));
const logs = new Logs(byId("logs"), byId("logs-frame"));
const plots = [ratePlot(byId("rate")), latencyPlot(byId("latency"))];

/** After so many tries in vain the page of another member is opened. */
const TRIES_MAX = 3;

let lostAt = 0;
let tries = 0;
let isDrawn = true;

function draw() {
  isDrawn = true;
  showSummary(state);
  showMembers(state);
  showStore(state);
  showFaults(state);
  ring.show(state);
  logs.show(state);
  for (const plot of plots) plot.show(state);
  showEvents(state);
}

/** At most one drawing for each frame of the screen, and none while nobody sees it. */
function drawSoon() {
  if (!isDrawn) return;
  isDrawn = false;
  requestAnimationFrame(draw);
}

function onPicture(picture, isWhole) {
  state.take(picture, isWhole);
  ring.move(state);
  drawSoon();
}

function onLink(link) {
  const sign = byId("link");
  if (link === "lost") lostAt ||= Date.now();
  else lostAt = 0;
  tries = link === "lost" ? tries + 1 : 0;
  if (sign.dataset.state !== link) {
    sign.dataset.state = link;
    setText(sign, link === "live" ? "live" : "connection lost");
  }
  byId("main").classList.toggle("stale", link === "lost");
  const banner = byId("banner");
  banner.hidden = link !== "lost";
  if (link === "lost") {
    const since = new Date(lostAt).toLocaleTimeString([], { hour12: false });
    const server = state.own ?? (state.time ? "raft dev" : "The server");
    setText(banner, `${server}, which serves this page, has not answered since ${since}. Trying again; what is below is old.`);
    const other = tries >= TRIES_MAX && otherPage(state.answering);
    if (other) location.replace(other);
  }
}

/** The page of another member that answered when it was last asked, if this browser may reach it. */
function otherPage(members) {
  const split = (address) => address.match(/^(.*)(:\d+)$/)?.slice(1) ?? ["", ""];
  for (const { own, address, status } of members) {
    const [there] = split(address);
    let [host, port] = split(status.stats.member_data?.http ?? "");
    if (host === "0.0.0.0" || host === "[::]") host = there;
    // Without a host it is for its own machine only, which is this one if the member has none either.
    if (own || !port || (!host && there)) continue;
    return `${location.protocol}//${host || location.hostname}${port}/`;
  }
  return null;
}

startAppending();
follow("/v1/events", onPicture, onLink);
addEventListener("resize", drawSoon);
