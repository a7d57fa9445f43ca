// The table of members, the store's counters, and the summary in the header.

import { age, byId, bytes, make, micros, setTerm, setText } from "./dom.js";
import { explain } from "./glossary.js";
import { State } from "./state.js";

const rows = new Map();

export function showMembers(state) {
  const body = byId("members");
  const wanted = new Set(state.members.map((member) => member.address));
  for (const [address, row] of rows) {
    if (wanted.has(address)) continue;
    row.line.remove();
    row.problem.remove();
    rows.delete(address);
  }
  for (const [place, member] of state.members.entries()) {
    const row = rows.get(member.address) ?? newRow(member.address);
    if (body.children[place * 2] !== row.line) {
      body.insertBefore(row.line, body.children[place * 2] ?? null);
      row.line.after(row.problem);
    }
    fill(row, member, state);
  }
  const causes = findingsAbout(null, state).map(({ cause }) => `${cause[0].toUpperCase()}${cause.slice(1)}.`);
  byId("diagnosis").hidden = !causes.length;
  setText(byId("diagnosis"), causes.join(" "));
  showBackup(state.leader?.status.stats.backup);
  const job = byId("job");
  job.hidden = !state.job;
  setText(job, state.job ? `A membership change is in progress: ${state.job}` : "");
}

/** Problems of the backup appear in the members' rows. */
function showBackup(backup) {
  byId("backup").hidden = !backup?.config;
  if (!backup?.config) return;
  const seconds = (ms) => `${(ms / 1000).toFixed(1)} s`;
  let upload = "is not being written";
  if (typeof backup.lag_ms === "number") upload = `${backup.awaits_checkpoint ? "needs a checkpoint, and " : ""}is ${seconds(backup.lag_ms)} behind`;
  const lacks = backup.age_ms ? `lacks the changes of the last ${seconds(backup.age_ms)}` : "has every change";
  const verified = backup.verified ? `Its verified point, revision ${backup.verified.revision}, ${lacks}.` : "It has no verified point.";
  setText(byId("backup"), `The backup in ${backup.config.target} ${upload}. ${verified}`);
}

function newRow(address) {
  const cells = {};
  const cell = (name, className = "number") => (cells[name] = make("td", className));
  const head = make("th", "", address, (cells.name = make("small")));
  head.scope = "row";
  const chip = (cells.role = make("span", "chip"));
  const line = make("tr", "", head, make("td", "", chip), cell("term"),
    cell("last", "number optional"), cell("commit"), cell("applied"),
    cell("sync", "number optional"), cell("disk", "number optional"), cell("up", "number optional"));
  line.dataset.address = address;
  cells.problem = make("td");
  cells.problem.colSpan = 9;
  const row = { line, cells, problem: make("tr", "problem", cells.problem) };
  rows.set(address, row);
  return row;
}

function fill({ line, cells, problem }, member, state) {
  const status = member.status;
  const role = State.role(member);
  const isThere = status && !member.error;
  line.dataset.role = role;
  cells.role.dataset.role = role;
  setText(cells.role, wordOf(role));
  cells.role.title = explain(role);
  const id = member.id ?? status?.id;
  setText(cells.name, [member.name, id && `n${id}`, member.own && "here"].filter(Boolean).join(", "));
  if (isThere) setTerm(cells.role, status.term);
  setText(cells.term, isThere ? status.term : "–");
  setText(cells.last, isThere ? status.last_index : "–");
  setText(cells.commit, isThere ? status.commit_index : "–");
  setText(cells.applied, isThere ? status.applied_index : "–");
  const findings = findingsAbout(member.address, state);
  cells.commit.classList.toggle("behind", findings.some(({ kind }) => kind === "behind"));
  setText(cells.sync, isThere ? micros(status.stats.sync_p99_us) : "–");
  setText(cells.disk, isThere ? bytes(status.stats.disk_used) : "–");
  setText(cells.up, isThere ? age(status.stats.uptime_ms) : "–");
  const problems = findings.map(({ cause }) => cause).join("; ");
  problem.hidden = !problems;
  setText(cells.problem, problems);
}

/** Returns the label of a role. */
export function wordOf(role) {
  return { silent: "no answer", unknown: "connecting" }[role] ?? role;
}

/** Keys and leases are replicated, so they come from the newest state. Each member has its own watchers. */
export function showStore(state) {
  const statuses = state.answering.map((member) => member.status).filter((status) => "keys" in status.stats.gauges);
  byId("store").hidden = !statuses.length;
  if (!statuses.length) return;
  const { gauges, usage } = statuses.sort((a, b) => b.applied_index - a.applied_index)[0].stats;
  const { keys, leases } = gauges;
  const map = usage.find(({ what }) => what === "map");
  if (map) setText(byId("quota"), `${bytes(map.bytes)} of ${bytes(map.bytes_max)}`);
  const watchers = statuses.reduce((sum, status) => sum + (status.stats.gauges.watchers ?? 0), 0);
  for (const [name, count] of Object.entries({ keys, leases, watchers })) {
    setText(byId(`count-${name}`), (count ?? 0).toLocaleString("en"));
    setText(byId(`count-${name}`).previousElementSibling, count === 1 ? name.slice(0, -1) : name);
  }
}

export function showSummary(state) {
  const { leader, members, answering } = state;
  const parts = [];
  if (!answering.length) {
    parts.push("connecting to the members");
  } else if (leader) {
    parts.push(make("b", "", leader.address), ` is the leader in term ${leader.status.term}`);
  } else {
    parts.push(make("b", "", "no leader"), ` in term ${state.term}`);
  }
  const count = state.findings.length;
  if (answering.length && count) parts.push(" · ", make("b", "problem-count", count === 1 ? "1 problem" : `${count} problems`));
  parts.push(` · ${answering.length} of ${members.length} members respond · commit `);
  parts.push(make("b", "", String(state.commit)));
  const summary = byId("summary");
  const text = parts.map((part) => part.textContent ?? part).join("");
  if (summary.textContent !== text) summary.replaceChildren(...parts);
  // The badge only says that the page is up to date, which must not look like a healthy cluster.
  document.body.classList.toggle("outage", !leader && members.some((member) => member.status));
  const title = leader ? `${leader.address} is the leader · raft` : "no leader · raft";
  if (document.title !== title) document.title = title;
  const cluster = answering.find((member) => member.status.cluster)?.status;
  byId("server-links").hidden = !state.own;
  setText(byId("foot"),
    `served by ${state.own ?? "raft dev"}${cluster ? ` · cluster ${cluster.cluster} · raft ${cluster.version}` : ""}`);
}

/** Returns the findings about the member at an address, or those about the whole cluster for `null`. */
function findingsAbout(address, state) {
  return state.findings.filter((finding) => finding.member === address);
}
