// The view of the cluster: takes pictures of it and shows them.

import { Failure } from "./api.js";
import { startAppending } from "./append.js";
import { byId } from "./dom.js";
import { showEvents } from "./events.js";
import { startFaults } from "./faults.js";
import { Logs } from "./logs.js";
import { showMembers, showStore, showSummary } from "./members.js";
import { latencyPlot, ratePlot } from "./plot.js";
import { Ring } from "./ring.js";
import { follow } from "./source.js";
import { State } from "./state.js";

/** After so many tries in vain the page of another member is opened. */
const TRIES_MAX = 3;

const state = new State();
const ring = new Ring(byId("ring"));
const logs = new Logs(byId("logs"), byId("logs-frame"));
const plots = [ratePlot(byId("rate")), latencyPlot(byId("latency"))];

let tries = 0;
let isDrawn = true;

export const clusterView = {
  name: "cluster",
  title: "Cluster",
  isForAdministrators: true,

  // The pictures come while other views are shown, too: the plots have no gaps then.
  start(session, refreshNow) {
    startAppending();
    if (session.is_dev) startFaults();
    follow("/v1/events", onPicture, () => {
      tries += 1;
      const other = tries >= TRIES_MAX && otherPage(state.answering);
      if (other) location.replace(other);
      else refreshNow();
    });
    addEventListener("resize", drawSoon);
  },

  refresh() {
    if (tries) throw new Failure(0, `${state.own ?? "the server"} sends no news of the cluster`);
    if (state.time) drawSoon();
  },
};

function draw() {
  isDrawn = true;
  showSummary(state);
  if (byId("view-cluster").hidden) return;
  showMembers(state);
  showStore(state);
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
  tries = 0;
  state.take(picture, isWhole);
  if (!byId("view-cluster").hidden) ring.move(state);
  drawSoon();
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
    return `${location.protocol}//${host || location.hostname}${port}/${location.hash}`;
  }
  return null;
}
