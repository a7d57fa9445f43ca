// Shows one key: its value, its changes, and what the selected change did. The server decodes and compares the values.

import { ask, Failure } from "./api.js";
import { counted, keyText, leaseText, toArray } from "./bytes.js";
import { bytes, dateText, element, make, setAttribute, setText } from "./dom.js";
import { isAfter, KeyHistory } from "./history.js";
import { Task } from "./task.js";
import { formatsOf, showDifferences, showRemark, showValue } from "./value.js";
import { isEditable } from "./write.js";

/** @import { Row } from "./history.js" */

/**
 * @typedef {object} Change The server's description of one change.
 * @property {string} [value] In base64. For a deletion, it is the deleted value.
 * @property {string} [readable]
 * @property {string} [format]
 * @property {{ sign?: string, text?: string }[]} [lines]
 * @property {boolean} [is_previous_unknown]
 * @property {boolean} [is_value_unknown]
 * @property {string} [command]
 * @property {string} [undo_obstacle]
 */

/** @typedef {{ row: Row, change: Change, value: string, newest: string }} Loaded */

const VERBS = { create: "created", update: "updated", delete: "deleted" };

export class OpenKey {
  /** @type {Row | null} The change that the user has selected, or null to follow the newest. */
  chosen = null;
  /** @type {Loaded | null} The last change that has arrived, and the key's newest revision when it was requested. */
  loaded = null;
  /** @type {Loaded | null} The change on the screen, to which the buttons apply. */
  shown = null;
  /** @type {Row[]} The changes on the screen. */
  rows = [];
  /** The format that the user has selected. */
  format = "";
  /** @type {Map<string, string>} By element ID, the data from which the element was drawn. */
  drawn = new Map();
  listing = new Task();
  loading = new Task();

  /**
   * @param {string} key
   * @param {boolean} mayWrite
   */
  constructor(key, mayWrite) {
    this.key = key;
    this.mayWrite = mayWrite;
    this.history = new KeyHistory(key);
    element("view-keys").classList.toggle("has-key", Boolean(key));
    setText(element("key-name"), keyText(key));
    setText(element("key-answer"), "");
    this.showOnly(key ? "" : "Choose a key to see its value and its history.");
  }

  async refresh() {
    if (!this.key) return;
    try {
      await this.history.readLive();
    } catch (failure) {
      // The user may read other keys, so this error does not require a new login.
      if (!(failure instanceof Failure && [400, 403, 429].includes(failure.status))) throw failure;
      this.history = new KeyHistory(this.key);
      this.chosen = null;
      this.loaded = null;
      return this.showOnly(failure.status === 403 ? "You do not have permission to read this key." : failure.message);
    }
    await this.listing.run(() => this.history.update());
    await this.loading.run(() => this.loadChange());
    this.show();
  }

  /** @param {string} revision */
  choose(revision) {
    this.chosen = this.rows.slice(1).find((row) => row.revision === revision) ?? null;
    this.loading.retryAt = 0;
  }

  async loadChange() {
    const [newest] = this.history.rows;
    const row = this.chosen ?? newest;
    // Whether a change can be undone also depends on the key's newest state.
    if (!newest || (this.loaded?.row.revision === row.revision && this.loaded.newest === newest.revision)) return;
    /** @type {Change} */
    const change = await ask("/v3/console/change", { key: btoa(this.key), revision: row.revision });
    this.loaded = { row, change, value: atob(change.value ?? ""), newest: newest.revision };
  }

  /** @param {string} text */
  showOnly(text) {
    setText(element("key-note"), text);
    element("key-details").hidden = true;
    element("key-actions").hidden = true;
    for (const id of ["key-facts", "value", "changes", "versions", "command"]) element(id).replaceChildren();
    this.drawn.clear();
    this.shown = null;
  }

  show() {
    const { rows, exists, isCurrent, listedAt } = this.history;
    this.rows = rows;
    if (!rows.length) {
      const problem = this.listing.problem && `Its history cannot be read: ${this.listing.problem}`;
      const search = problem || "Searching its history…";
      return this.showOnly(listedAt ? "There is no such key." : `This key does not exist now. ${search}`);
    }
    const wanted = this.chosen ?? rows[0];
    // A key that changes faster than its values arrive shows the last one that has arrived, as an older version.
    const mayLag = !this.chosen && exists && !this.loading.problem;
    const isRight = this.loaded?.row.revision === wanted.revision && (this.chosen || isCurrent);
    this.shown = isRight || mayLag ? this.loaded : null;
    const row = this.shown?.row ?? wanted;
    const isNewest = isCurrent && row.revision === rows[0].revision;

    const notes = [exists ? "" : "This key has been deleted."];
    if (this.shown && !isNewest) notes.push("This is an older version.");
    setText(element("key-note"), notes.join(" ").trim());
    element("key-details").hidden = false;
    this.showFacts(row);
    this.showValue(row);
    this.showRows(row);
    this.showChange(row);
    this.showActions(isNewest);
  }

  /**
   * Replaces an element's content only if `data` has changed, to keep the user's selection.
   * @param {string} id
   * @param {unknown[]} data
   * @param {(place: HTMLElement) => void} fill
   */
  draw(id, data, fill) {
    const text = JSON.stringify(data);
    if (this.drawn.get(id) === text) return;
    this.drawn.set(id, text);
    fill(element(id));
  }

  /** @param {Row} row */
  showFacts({ revision, change, version, create_revision, lease }) {
    const length = this.shown?.value.length;
    const size = length && (length < 1000 ? counted(length, "byte") : bytes(length));
    const link = lease && Object.assign(make("a", "", leaseText(lease)), { href: `#leases/${leaseText(lease)}` });
    const put = { version, "changed at revision": revision, "created at revision": create_revision, lease: link };
    const facts = { size, ...(change === "delete" ? { "deleted at revision": revision } : put) };
    const known = this.shown ? Object.entries(facts).filter(([, fact]) => fact) : [];
    this.draw("key-facts", [revision, known.length], (place) => {
      place.replaceChildren(
        ...known.map(([name, fact]) => make("div", "", make("dt", "", name), make("dd", "", fact))),
      );
    });
  }

  /** @param {Row} row */
  showValue(row) {
    const known = this.shown?.change.is_value_unknown ? null : this.shown;
    const formats = known ? formatsOf(known.change.format) : [];
    const format = formats.includes(this.format) ? this.format : formats[0];
    for (const button of element("formats").querySelectorAll("button")) {
      button.disabled = !formats.includes(button.value);
      button.hidden = button.disabled && button.value === "kubernetes";
      setAttribute(button, "aria-pressed", button.value === format);
    }
    element("download").toggleAttribute("disabled", !known);
    setText(element("value-title"), row.change === "delete" ? "Deleted value" : "Value");
    const problem = this.loading.problem && `The value cannot be read: ${this.loading.problem}`;
    const remark = this.shown ? "This value is no longer available." : problem || "Loading…";
    this.draw("value", [row.revision, format, remark], (place) => {
      if (known) showValue(place, known.value, known.change.readable ?? "", format);
      else showRemark(place, remark);
    });
  }

  /** @param {Row} selected */
  showRows(selected) {
    const { rows, history, listing } = this;
    this.draw("versions", [rows], (place) => {
      const focused = place.querySelector(":focus")?.getAttribute("value");
      place.replaceChildren(...rows.map(rowButton));
      for (const button of place.querySelectorAll("button")) {
        if (button.value === focused) button.focus({ preventScroll: true });
      }
    });
    for (const button of element("versions").querySelectorAll("button")) {
      setAttribute(button, "aria-pressed", button.value === selected.revision);
    }
    element("older").hidden = !history.next;
    element("older").toggleAttribute("disabled", history.wantsOlder);

    const last = rows[rows.length - 1];
    let note = "";
    if (listing.problem) note = `The history cannot be read: ${listing.problem}`;
    else if (!history.listedAt || history.wantsOlder) note = "Searching the history…";
    else if (history.next) note = "";
    else if (last.change !== "create") note = "Older changes are no longer available.";
    else if (isAfter(history.oldest, "1")) note = `Changes up to revision ${history.oldest} may be missing.`;
    setText(element("history-note"), note);
  }

  /** @param {Row} row */
  showChange(row) {
    element("change").hidden = !this.shown;
    const change = this.shown?.change ?? {};
    setText(element("change-title"), `Change at revision ${row.revision}`);
    let remark = "The same value was put again.";
    if (change.is_value_unknown || change.is_previous_unknown) remark = "The previous value is no longer available.";
    else if (row.change !== "update") remark = `The key was ${VERBS[row.change]} with an empty value.`;
    this.draw("changes", [change.lines, remark], (place) => {
      if (change.lines && !change.is_previous_unknown) showDifferences(place, change.lines);
      else showRemark(place, remark);
    });

    const obstacle = change.undo_obstacle;
    setText(element("undo-obstacle"), obstacle ? `This change cannot be undone: ${obstacle}` : "");
    element("undo").hidden = !this.mayWrite || Boolean(obstacle);
    const command = this.mayWrite || obstacle ? "" : (change.command ?? "");
    element("undo-command").hidden = !command;
    const isOlder = row.revision !== this.rows[0].revision;
    setText(element("command-title"), isOlder ? "To go back to before this change, run:" : "To undo this change, run:");
    this.draw("command", [command], (place) => {
      setText(place, command);
      setText(element("copy"), "Copy");
    });
  }

  /** @param {boolean} isNewest */
  showActions(isNewest) {
    element("key-actions").hidden = !this.mayWrite || !this.history.exists;
    const current = isNewest ? this.shown : null;
    const isText = this.mayWrite && current && isEditable(current.value);
    const reason = current ? "A text field cannot hold this value exactly" : "Select the newest change first";
    element("edit").toggleAttribute("disabled", !isText);
    element("edit").title = isText ? "" : reason;
    element("delete").toggleAttribute("disabled", !current);
    element("delete").title = current ? "" : reason;
  }

  download() {
    // With this type and name, no browser opens the value as a page.
    const blob = new Blob([toArray(this.shown?.value ?? "")], { type: "application/octet-stream" });
    const href = URL.createObjectURL(blob);
    const name = this.key.slice(this.key.lastIndexOf("/") + 1).slice(0, 64);
    Object.assign(make("a"), { href, download: `${name.replace(/[^\w-]/g, "_") || "value"}.bin` }).click();
    URL.revokeObjectURL(href);
  }
}

/** @param {Row} row */
function rowButton({ revision, change, date_ms, who = "" }) {
  const parts = [make("b", "", VERBS[change]), make("span", "", `revision ${revision}`)];
  parts.push(make("time", "", dateText(date_ms)), make("small", "", who));
  return Object.assign(make("button", "", ...parts), { type: "button", value: revision });
}
