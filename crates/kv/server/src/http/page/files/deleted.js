// Lists the deleted keys that match the search. The server scans the history for them, so the list is never polled.

import { ask } from "./api.js";
import { keyLink, keyText } from "./bytes.js";
import { dateText, element, make, setAttribute, setText, typedElement } from "./dom.js";
import { messageOf } from "./task.js";

/** The search starts when the user has not typed for this long. */
const TYPING_MS = 400;

/** A page may be empty. After this many empty pages, the user decides whether the search continues. */
const EMPTY_PAGES_MAX = 10;

/** @typedef {{ key: string, revision: string, date_ms?: string, who?: string }} Deletion */

export class DeletedKeys {
  section = typedElement("deleted", HTMLDetailsElement);
  field = typedElement("search", HTMLInputElement);
  /** The search whose results are shown. A response to any other search is dropped. */
  search = { text: "", next: "", keys: new Set() };
  chosen = "";
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  timer;

  constructor() {
    this.section.addEventListener("toggle", () => this.reload());
    element("deleted-reload").addEventListener("click", () => this.reload());
    element("deleted-more").addEventListener("click", () => this.load());
    this.field.addEventListener("input", () => {
      this.clear();
      this.timer = setTimeout(() => {
        const wasOpen = this.section.open;
        this.section.open = Boolean(this.field.value);
        if (wasOpen) this.reload();
      }, TYPING_MS);
    });
  }

  /** @param {string} key */
  choose(key) {
    this.chosen = key && keyLink(key);
    for (const link of element("deleted-keys").querySelectorAll("a")) {
      setAttribute(link, "aria-current", link.getAttribute("href") === this.chosen);
    }
  }

  clear() {
    clearTimeout(this.timer);
    this.search = { text: this.field.value, next: "", keys: new Set() };
    element("deleted-keys").replaceChildren();
    element("deleted-more").hidden = true;
    setText(element("deleted-note"), "");
  }

  reload() {
    this.clear();
    if (this.section.open) this.load();
  }

  /** Adds the next page. */
  async load() {
    const [search, list, note] = [this.search, element("deleted-keys"), element("deleted-note")];
    element("deleted-more").hidden = true;
    setText(note, "Searching…");
    let outcome = "";
    try {
      for (let pages = 0; pages < EMPTY_PAGES_MAX; pages += 1) {
        const request = { search: search.text, before: search.next || undefined };
        /** @type {{ rows?: Deletion[], next?: string }} */
        const { rows = [], next = "" } = await ask("/v3/console/deleted", request);
        if (search !== this.search) return;
        search.next = next;
        // A key that was deleted more than once can be on several pages.
        const found = rows.filter((row) => !search.keys.has(row.key));
        for (const row of found) search.keys.add(row.key);
        list.append(...found.map((row) => this.item(row)));
        if (found.length || !next) break;
      }
      if (!list.children.length) outcome = search.next ? "None found so far." : "None found.";
    } catch (failure) {
      outcome = `The search has failed: ${messageOf(failure)}`;
    }
    if (search !== this.search) return;
    setText(note, outcome);
    element("deleted-more").hidden = !search.next;
  }

  /** @param {Deletion} deletion */
  item({ key, revision, date_ms, who }) {
    const [name, href] = [keyText(atob(key)), keyLink(atob(key))];
    const link = make("a", "row key", make("span", "label", name), make("small", "", dateText(date_ms)));
    Object.assign(link, { href, title: `${name}\ndeleted at revision ${revision}${who ? ` by ${who}` : ""}` });
    setAttribute(link, "aria-current", href === this.chosen);
    return make("li", "", link);
  }
}
