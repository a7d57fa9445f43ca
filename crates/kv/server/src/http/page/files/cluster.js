// The Cluster view: receives updates of the cluster state and renders them.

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

/** After this many failed attempts to reconnect, the browser opens another member's console. */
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

  // Updates keep arriving while another view is shown, so that the plots have no gaps.
  start(session, refreshNow) {
    startAppending(session.is_dev);
    byId("append").closest("section").hidden = session.has_etcd_flags;
    if (session.is_dev) startFaults();
    follow("/v1/events", onUpdate, () => {
      tries += 1;
      // The console of `raft dev` outlives its servers. Once it has ended, their ports may belong to another cluster.
      const other = !session.is_dev && tries >= TRIES_MAX && otherPage(state.answering);
      if (other) location.replace(other);
      else refreshNow();
    });
    addEventListener("resize", drawSoon);
  },

  refresh() {
    if (tries) throw new Failure(0, `${state.own ?? "the server"} is not sending cluster updates`);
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

/** Schedules a redraw: at most one per frame, and none while the page is hidden. */
function drawSoon() {
  if (!isDrawn) return;
  isDrawn = false;
  requestAnimationFrame(draw);
}

function onUpdate(update, isWhole) {
  tries = 0;
  state.take(update, isWhole);
  if (!byId("view-cluster").hidden) ring.move(state);
  drawSoon();
}

/** Returns the console URL of another responsive member that this browser can reach, or null. */
function otherPage(members) {
  const split = (address) => address.match(/^(.*)(:\d+)$/)?.slice(1) ?? ["", ""];
  for (const { own, address, status } of members) {
    const [there] = split(address);
    let [host, port] = split(status.stats.member_data?.http ?? "");
    if (host === "0.0.0.0" || host === "[::]") host = there;
    // An HTTP address without a host is local to the member's machine. That is this machine only if the member's
    // peer address has no host either.
    if (own || !port || (!host && there)) continue;
    return `${location.protocol}//${host || location.hostname}${port}/${location.hash}`;
  }
  return null;
}
