// The Keys view: the key tree, and the selected key with its value and its history.

import { ask } from "./api.js";
import { counted, fromText, keyLink, keyText, leaseText, linkedKey, toArray } from "./bytes.js";
import { byId, bytes, make, setAttribute, setText } from "./dom.js";
import { Tree } from "./tree.js";
import { formatsOf, showDifferences, showValue } from "./value.js";

/** The number of versions that are loaded at a time. */
const VERSIONS_STEP = 6;

let tree = null;
let shown = null;
let refreshKeys = null;

export const keysView = {
  name: "keys",
  title: "Keys",

  start(session, refreshNow) {
    refreshKeys = refreshNow;
    tree = new Tree(refreshNow);
    byId("put").hidden = !session.is_dev;
    byId("put").addEventListener("submit", put);
    byId("download").addEventListener("click", () => shown.download());
    onClick(byId("older"), () => (shown.wanted += VERSIONS_STEP));
    for (const button of byId("formats").children) onClick(button, () => (shown.format = button.value));
  },

  async refresh(argument) {
    const key = linkedKey(argument);
    if (key !== shown?.key) {
      shown = new ShownKey(key);
      tree.choose(key);
    }
    const results = await Promise.allSettled([tree.refresh(), shown.refresh()]);
    for (const { reason } of results) if (reason) throw reason;
  },
};

function onClick(element, act) {
  element.addEventListener("click", () => {
    act();
    refreshKeys();
  });
}

async function put(event) {
  event.preventDefault();
  const [key, value] = ["put-key", "put-value"].map((id) => fromText(byId(id).value));
  try {
    const { header } = await ask("/v3/kv/put", { key: btoa(key), value: btoa(value) });
    setText(byId("put-answer"), `put at revision ${header.revision}`);
    location.hash = keyLink(key);
    refreshKeys();
  } catch (failure) {
    setText(byId("put-answer"), failure.message);
  }
}

const isCompacted = (failure) => failure.message.includes("compacted");

/** The key that is shown. Each older version is read at the revision just before the next version was written. */
class ShownKey {
  constructor(key) {
    Object.assign(this, { key, versions: [], wanted: VERSIONS_STEP, chosen: null, format: null, values: new Map() });
    byId("view-keys").classList.toggle("has-key", Boolean(key));
    setText(byId("key-name"), keyText(key));
    byId("authors").replaceChildren();
    this.showOnly(key ? "" : "Choose a key to see its value and its history.");
  }

  showOnly(text) {
    setText(byId("key-note"), text);
    byId("key-details").hidden = true;
    for (const id of ["key-facts", "value", "changes", "versions"]) byId(id).replaceChildren();
    this.drawn = null;
  }

  /** Reads the record at a revision; 0 is the newest. The request for the key list detects an isolated member. */
  async read(revision, keys_only) {
    // As in etcd, a response without values has the leases only if it is sorted by value.
    const request = { key: btoa(this.key), revision, keys_only, sort_target: "VALUE", serializable: true };
    const { header, kvs } = await ask("/v3/kv/range", request);
    return kvs && { ...kvs[0], readAt: revision || header.revision };
  }

  async refresh() {
    if (!this.key) return;
    try {
      const newest = await this.read(0, true);
      if (!newest && !this.versions.length) {
        this.showOnly("There is no such key.");
        return await this.showAuthors(true);
      }
      await this.readVersions(newest ?? this.versions[0]);
      const place = Math.max(0, this.versions.findIndex((record) => record.mod_revision === this.chosen));
      await this.readValues(this.versions.slice(place, place + 2));
      this.show(place, !newest);
      await this.showAuthors(!newest);
    } catch (failure) {
      // The user may read other keys, so this error does not require a new login.
      if (![400, 403, 429].includes(failure.status)) throw failure;
      this.versions = [];
      this.values.clear();
      this.authorsOf = null;
      byId("authors").replaceChildren();
      this.showOnly(failure.status === 403 ? "You do not have permission to read this key." : failure.message);
    }
  }

  /** Lists when the loaded versions were written and when the key was deleted. Only administrators see by whom. */
  async showAuthors(isDeleted) {
    const revisions = this.versions.map((one) => one.mod_revision);
    const state = [revisions, isDeleted].join();
    if (state === this.authorsOf) return;
    const { rows = [] } = await ask("/v3/console/history", { key: btoa(this.key), revisions });
    if (this !== shown) return;
    this.authorsOf = state;
    byId("authors").replaceChildren(...rows.map(({ revision, is_deletion, date_ms, who = "" }) => {
      const time = make("time", "", date_ms ? new Date(Number(date_ms)).toLocaleString([], { hour12: false }) : "");
      return make("li", "", make("b", "", `${is_deletion ? "deleted" : "put"} at revision ${revision}`), time, who);
    }));
  }

  async readVersions(newest) {
    const known = new Map(this.versions.map((record, place) => [record.mod_revision, this.versions[place + 1]]));
    const versions = [newest];
    try {
      // The selected version stays in the list for a while as newer ones arrive.
      const isWanted = (last) => versions.length < this.wanted
        || (versions.length < 10 * this.wanted && this.chosen && Number(last.mod_revision) >= Number(this.chosen));
      for (let last = newest; last?.version > 1 && last.mod_revision !== this.oldestKept && isWanted(last); ) {
        last = known.get(last.mod_revision) ?? (await this.read(String(BigInt(last.mod_revision) - 1n), true));
        if (last) versions.push(last);
      }
    } catch (failure) {
      if (!isCompacted(failure)) throw failure;
      this.oldestKept = versions.at(-1).mod_revision;
    }
    this.versions = versions;
  }

  /** Caches the values of exactly these records. The value of a compacted record is null. */
  async readValues(records) {
    const values = new Map();
    for (const { mod_revision, readAt } of records) {
      const read = () => this.read(readAt, false).then((record) => atob(record?.value ?? ""), (failure) => {
        if (!isCompacted(failure)) throw failure;
        return null;
      });
      values.set(mod_revision, this.values.has(mod_revision) ? this.values.get(mod_revision) : await read());
    }
    this.values = values;
  }

  show(place, isDeleted) {
    const [record, older] = this.versions.slice(place);
    const [value, before] = [record, older].map((one) => this.values.get(one?.mod_revision) ?? null);
    const revisions = this.versions.map((one) => one.mod_revision);
    const state = [revisions, place, isDeleted, this.oldestKept, this.format, value === null].join();
    if (state === this.drawn) return;
    this.drawn = state;
    this.value = value;
    byId("key-details").hidden = false;
    setText(byId("key-note"), isDeleted ? "This key has been deleted." : place ? "This is an older version." : "");
    showFacts(record, value);
    const formats = formatsOf(value ?? "");
    const format = formats.includes(this.format) ? this.format : formats[0];
    for (const button of byId("formats").children) {
      button.disabled = !formats.includes(button.value);
      button.hidden = button.disabled && button.value === "kubernetes";
      setAttribute(button, "aria-pressed", button.value === format);
    }
    const say = (id, text) => byId(id).replaceChildren(make("div", "remark", text));
    byId("download").disabled = value === null;
    if (value === null) say("value", "This version has been compacted.");
    else showValue(byId("value"), value, format);
    if (value !== null && before !== null) showDifferences(byId("changes"), before, value, format);
    else if (record.version === "1") say("changes", `The key was created at revision ${record.mod_revision}.`);
    else say("changes", "The older versions have been compacted.");
    this.showVersions(place);
  }

  showVersions(place) {
    const focused = byId("versions").contains(document.activeElement);
    byId("versions").replaceChildren(...this.versions.map(({ version, mod_revision }, at) => {
      const button = make("button", "quiet", make("b", "", `version ${version}`), make("small", "", `revision ${mod_revision}`));
      button.setAttribute("aria-pressed", at === place);
      onClick(button, () => (this.chosen = at ? mod_revision : null));
      return button;
    }));
    if (focused) byId("versions").children[place].focus();
    const last = this.versions.at(-1);
    byId("older").hidden = last.version === "1" || last.mod_revision === this.oldestKept;
  }

  download() {
    // With this type and name, no browser opens the value as a page.
    const href = URL.createObjectURL(new Blob([toArray(this.value)], { type: "application/octet-stream" }));
    const download = `${this.key.split("/").at(-1).slice(0, 64).replace(/[^\w-]/g, "_") || "value"}.bin`;
    Object.assign(make("a"), { href, download }).click();
    URL.revokeObjectURL(href);
  }
}

function showFacts({ version, create_revision, mod_revision, lease }, value) {
  const size = value && (value.length < 1000 ? counted(value.length, "byte") : bytes(value.length));
  const link = lease && Object.assign(make("a", "", leaseText(lease)), { href: `#leases/${leaseText(lease)}` });
  const facts = { size, version, "changed at revision": mod_revision, "created at revision": create_revision, lease: link };
  const known = Object.entries(facts).filter(([, fact]) => fact);
  byId("key-facts").replaceChildren(...known.map(([name, fact]) => make("div", "", make("dt", "", name), make("dd", "", fact))));
}
