// Shows the keys as a tree, or the results of a search. The server sends one page of a folder at a time.

import { ask } from "./api.js";
import { counted, fromText, keyLink, keyText } from "./bytes.js";
import { byId, bytes, make, setAttribute, setText } from "./dom.js";

/** A search stops after finding this many keys. */
const FOUND_MAX = 100;

/** A search is repeated after a pause of this many times its own duration. */
const SEARCH_PAUSE = 20;

/** Folders open automatically only down to this depth. A key may have thousands of slashes. */
const OPENED_MAX = 12;

export class Tree {
  constructor(refreshNow, mayReadAll) {
    this.refreshNow = refreshNow;
    this.noKeys = mayReadAll ? "There are no keys." : "There are no keys that you may read.";
    /** By prefix: whether a folder is open, and the first keys of its pages up to the current page. After a jump,
     * `pages` starts at the name that the user has typed. */
    this.folders = new Map();
    this.items = new Map();
    this.lines = [];
    this.search = { text: "", pages: [""], dueAt: 0 };
    byId("search").addEventListener("input", (event) => {
      this.search = { text: event.target.value, pages: [""], dueAt: 0 };
      refreshNow();
    });
  }

  folder(prefix) {
    if (!this.folders.has(prefix)) this.folders.set(prefix, { isOpen: null, pages: [""] });
    return this.folders.get(prefix);
  }

  /** Marks a key, and opens the folders above it. */
  choose(key) {
    this.chosen = key;
    const parts = key.split("/").slice(0, -1).slice(0, OPENED_MAX);
    parts.forEach((_, depth) => (this.folder(`${parts.slice(0, depth + 1).join("/")}/`).isOpen = true));
  }

  async refresh() {
    const search = this.search;
    if (!search.text) this.lines = await this.list("", 0);
    else if (performance.now() >= search.dueAt) this.lines = await this.find(search);
    if (search === this.search) this.show();
  }

  async page(message) {
    const { rows = [], next = "", count = 0 } = await ask("/v3/console/keys", message);
    if (!message.prefix) this.count = Number(count);
    return { rows: rows.map((row) => ({ ...row, key: atob(row.key) })), next };
  }

  /** Returns the lines of a folder, including those of its open subfolders. */
  async list(prefix, depth) {
    const folder = this.folder(prefix);
    const { rows, next } = await this.page({ prefix: btoa(prefix), from: folder.pages.at(-1) });
    const lines = [];
    for (const row of rows) {
      const inner = row.count && this.folder(row.key);
      // Open a folder that is the only item, so that a user with access to one prefix starts there.
      if (inner && depth < OPENED_MAX && (rows.length === 1 || row.key === "/")) inner.isOpen ??= true;
      lines.push({ ...row, id: `${inner ? "folder" : "key"} ${row.key}`, name: row.key.slice(prefix.length), depth, inner });
      if (inner?.isOpen) lines.push(...(await this.list(row.key, depth + 1)));
    }
    return lines.concat(pager(prefix, folder, next, depth, lines));
  }

  /** Returns the lines of a search. The server scans a limited number of keys per request. */
  async find(search) {
    const [begun, lines] = [performance.now(), []];
    let next = search.pages.at(-1);
    search.dueAt = 1;
    do {
      const page = await this.page({ search: search.text, from: next });
      lines.push(...page.rows.map((row) => ({ ...row, id: `found ${row.key}`, name: row.key, depth: 0 })));
      next = page.next;
    } while (next && lines.length < FOUND_MAX && search === this.search);
    // It is 0 if the user has switched pages in the meantime.
    search.dueAt &&= performance.now() + SEARCH_PAUSE * (performance.now() - begun);
    return lines.concat(pager("", search, next, 0, lines));
  }

  /** Updates only the lines that have changed, to preserve the keyboard focus. */
  show() {
    const [list, before] = [byId("tree"), this.items];
    this.items = new Map(this.lines.map((line) => [line.id, before.get(line.id) ?? this.newItem(line)]));
    for (const [id, item] of before) if (!this.items.has(id)) item.remove();
    for (const [place, line] of this.lines.entries()) {
      const item = this.items.get(line.id);
      if (list.children[place] !== item) list.insertBefore(item, list.children[place] ?? null);
      this.fill(item, line);
    }
    setText(byId("key-count"), counted(this.count, "key"));
    const nothing = this.search.text ? "No existing key contains this text." : this.noKeys;
    setText(byId("no-keys"), this.lines.length ? "" : nothing);
  }

  newItem(line) {
    const item = make("li");
    const button = (className, text, act) => {
      const element = make("button", className, text);
      element.addEventListener("click", () => {
        act(item.line);
        this.refreshNow();
      });
      return element;
    };
    if (line.paged) {
      const turn = (text, act) => button(`quiet small ${text.toLowerCase()}`, text, ({ paged, next }) => {
        act(paged.pages, next);
        paged.dueAt = 0;
      });
      item.className = "pager";
      item.append(turn("First", (pages) => pages.splice(0, Infinity, "")), turn("Previous", (pages) => pages.length > 1 && pages.pop()), make("span"),
        turn("Next", (pages, next) => pages.includes(next) || pages.push(next)));
      if (!line.id.startsWith("search")) item.append(this.jumpField(item));
    } else {
      const row = line.inner ? button("row folder", "", ({ inner }) => (inner.isOpen = !inner.isOpen)) : make("a", "row key");
      if (!line.inner) row.href = keyLink(line.key);
      // A key may be the prefix of its folder.
      row.append(make("span", "label", keyText(line.name || line.key)), make("small"));
      row.title = keyText(line.key);
      item.append(row);
    }
    item.style.setProperty("--depth", Math.min(line.depth, OPENED_MAX));
    return item;
  }

  /** Returns the field that continues a long folder at the first name that is not below the typed text. */
  jumpField(item) {
    const field = Object.assign(make("input"), { placeholder: "Go to name", ariaLabel: "Go to name", autocapitalize: "none" });
    field.addEventListener("keydown", (event) => {
      if (event.key !== "Enter") return;
      const { paged, prefix } = item.line;
      const name = fromText(field.value);
      paged.pages = [name && btoa(name.startsWith(prefix) ? name : prefix + name)];
      this.refreshNow();
    });
    return field;
  }

  fill(item, line) {
    const [row, old] = [item.firstChild, item.line];
    item.line = line;
    if (line.paged) {
      const [first, previous, label, next] = item.children;
      first.disabled = line.page === 1 && !line.start;
      previous.disabled = line.page === 1;
      setText(label, `page ${line.page}${line.start && ` from ${keyText(atob(line.start).slice(line.prefix.length))}`}`);
      next.disabled = !line.next;
      // A new page is read from its top.
      if (old && old.from !== line.from) this.items.get(line.top)?.scrollIntoView({ block: "nearest" });
      return;
    }
    if (line.inner) setAttribute(row, "aria-expanded", Boolean(line.inner.isOpen));
    else setAttribute(row, "aria-current", line.key === this.chosen);
    const size = `${line.lease ? "lease · " : ""}${bytes(Number(line.value_bytes ?? 0))}`;
    setText(row.lastChild, line.inner ? counted(line.count, "key") : size);
    if (old && (old.mod_revision !== line.mod_revision || old.count !== line.count)) {
      item.animate({ backgroundColor: ["var(--flash)", "transparent"] }, 900);
    }
  }
}

/** Returns the line with the buttons for other pages, if there are any. */
function pager(prefix, paged, next, depth, lines) {
  const [start, from] = [paged.pages[0], paged.pages.at(-1)];
  const id = `${"text" in paged ? "search" : "folder"}-pager ${prefix}`;
  return next || from ? [{ id, prefix, paged, next, depth, start, from, top: lines[0]?.id, page: paged.pages.length }] : [];
}
