// The console: identifies the user and keeps the selected view up to date.

import { Failure, ask, endLogin, hasToken, takeNote } from "./api.js";
import { clusterView } from "./cluster.js";
import { byId, make, setAttribute, setText } from "./dom.js";
import { keysView } from "./keys.js";
import { leasesView } from "./leases.js";
import { showLogin, showUser } from "./login.js";
import { topView } from "./top.js";

/**
 * A view has a `name`, a `title`, and the element with the id `view-NAME`. Its URL is `#NAME/ARGUMENT`.
 * `start(session, refreshNow)` is called once. `refresh(argument)` is called each second while the view is visible,
 * never concurrently, and may throw a `Failure`.
 */
const VIEWS = [clusterView, keysView, leasesView, topView];

const PERIOD_MS = 1000;

let session = null;
let views = [];
let isWanted = false;
let wake = () => {};

function refreshNow() {
  isWanted = true;
  wake();
}

/** Shows the view that the URL names, or the first one. */
function chooseView() {
  const [, name, argument] = location.hash.match(/^#?([^/]*)\/?(.*)$/);
  const chosen = views.find((view) => view.name === name) ?? views[0];
  const refused = session && VIEWS.find((view) => view.name === name && view !== chosen);
  byId("needs-root").hidden = !refused;
  setText(byId("needs-root"), refused ? `The ${refused.title} view requires the root role.` : "");
  for (const view of views) {
    byId(`view-${view.name}`).hidden = view !== chosen;
    setAttribute(byId(`tab-${view.name}`), "aria-current", view === chosen ? "page" : "false");
  }
  return [chosen, chosen?.name === name ? argument : ""];
}

function startViews() {
  views = VIEWS.filter((view) => session.is_administrator || !view.isForAdministrators);
  showUser(session);
  // Only `raft dev` serves the lessons. A production server names the command instead.
  byId("lessons-link").hidden = !session.is_dev;
  byId("lessons-link").onclick = showLessonsLoading;
  byId("lessons-hint").hidden = session.is_dev;
  for (const view of views) {
    const tab = make("a", "", view.title);
    Object.assign(tab, { id: `tab-${view.name}`, href: `#${view.name}` });
    byId("tabs").append(tab);
    view.start?.(session, refreshNow);
  }
}

async function refresh() {
  const now = await ask("/v1/session");
  if (!session) {
    session = now;
    startViews();
  }
  // If the user or the permissions have changed, discard all data that the page has loaded.
  if (JSON.stringify(now) !== JSON.stringify(session)) return location.reload();
  const [view, argument] = chooseView();
  await view.refresh(argument);
}

function showProblem(text) {
  const [banner, sign] = [byId("banner"), byId("link")];
  banner.hidden = !text;
  setText(banner, text);
  setAttribute(sign, "data-state", text ? "lost" : "live");
  setText(sign, text ? "not live" : "live");
  byId("main").classList.toggle("stale", Boolean(text));
}

async function run() {
  let failedAt = null;
  for (;;) {
    isWanted = false;
    try {
      // A hidden page does not use its token, which then expires.
      if (!document.hidden || !session) await refresh();
      failedAt = null;
      showProblem("");
    } catch (failure) {
      if (!(failure instanceof Failure)) reportError(failure);
      if (failure.status === 401 || failure.status === 403) {
        const note = hasToken() ? "Your session has expired. Log in again." : failure.status === 403 ? failure.message : "";
        return session || hasToken() ? endLogin(note) : showLogin(note);
      }
      failedAt ??= new Date().toLocaleTimeString([], { hour12: false });
      showProblem(`No update since ${failedAt}: ${failure.message}. Retrying.`);
    }
    if (!isWanted) await new Promise((resolve) => setTimeout((wake = resolve), PERIOD_MS));
  }
}

addEventListener("hashchange", () => {
  chooseView();
  refreshNow();
});
document.addEventListener("visibilitychange", refreshNow);
// The browser's Back button must not restore data from an earlier login.
addEventListener("pageshow", (event) => event.persisted && location.reload());
document.addEventListener("keydown", (event) => {
  const writes = event.target.closest?.("input, textarea");
  if (event.key !== "/" || writes || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  document.querySelector(".view:not([hidden]) input[data-first]")?.focus();
});

// A single-line field would silently join the lines of pasted text.
document.addEventListener("paste", (event) => {
  const field = event.target;
  if (!field.matches?.("input[data-stored]") || !/[\r\n]/.test(event.clipboardData.getData("text").replace(/\r?\n$/, ""))) return;
  event.preventDefault();
  field.setCustomValidity("Nothing was pasted, because this field holds only one line.");
  field.reportValidity();
  for (const type of ["keydown", "input", "blur"]) field.addEventListener(type, () => field.setCustomValidity(""), { once: true });
});

const note = takeNote();
if (note === null) run();
else showLogin(note);

/** Shows a notice in the link while the browser follows it, because the first request simulates all lessons. */
function showLessonsLoading(event) {
  // With a modifier key, the browser opens another tab or window.
  if (event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  const link = event.currentTarget;
  link.textContent = "Simulating the lessons…";
  // The Back button can restore this page from the browser's cache.
  addEventListener("pagehide", () => (link.textContent = "Learn Raft"), { once: true });
}
