// Keeps the server's list of a key's changes up to date. Revisions are decimal strings, as in the API.
//
// A full listing may scan gigabytes, so it is requested once. After that, only newer changes are requested.

import { ask } from "./api.js";

/**
 * @typedef {object} Row One change of a key.
 * @property {string} revision
 * @property {"create" | "update" | "delete"} change
 * @property {string} [version]
 * @property {string} [create_revision]
 * @property {string} [lease]
 * @property {string} [date_ms]
 * @property {string} [who]
 */

/** @typedef {{ header: { revision: string }, rows?: Row[], next?: string, oldest?: string }} Page */

/** New changes push the oldest ones out of a list of this length. */
const ROWS_MAX = 500;

/**
 * @param {string} revision
 * @param {string} other
 */
export function isAfter(revision, other) {
  return BigInt(revision) > BigInt(other);
}

export class KeyHistory {
  /** @type {Row[]} The listed changes, newest first. */
  listed = [];
  /** @type {Row | null} The change that has written the key's value, or null if the key did not exist at `readAt`. */
  live = null;
  readAt = "0";
  /** The revision up to which `listed` is complete. Empty until the first listing has arrived. */
  listedAt = "";
  /** Where the next page of older changes starts. Empty if there is none. */
  next = "";
  /** The changes up to this revision may be missing. */
  oldest = "1";
  wantsOlder = false;

  /** @param {string} key */
  constructor(key) {
    this.key = key;
  }

  /** The known changes, newest first. They include the live record even if the listing is slow or fails. */
  get rows() {
    const [newest] = this.listed;
    const isAhead = this.live && (!newest || isAfter(this.live.revision, newest.revision));
    return this.live && isAhead ? [this.live, ...this.listed] : this.listed;
  }

  /** Whether the key exists, by the listing or the live record, whichever is newer. */
  get exists() {
    const [newest] = this.listed;
    return newest && isAfter(newest.revision, this.readAt) ? newest.change !== "delete" : this.live !== null;
  }

  /** Whether `rows` starts with the key's last change. It does not if a deletion is not listed yet. */
  get isCurrent() {
    return this.exists || (this.rows[0]?.change ?? "delete") === "delete";
  }

  /** Reads the live record. The request for the key list detects an isolated member. */
  async readLive() {
    // As in etcd, a response without values has the leases only if it is sorted by value.
    const request = { key: btoa(this.key), keys_only: true, sort_target: "VALUE", serializable: true };
    const { header, kvs } = await ask("/v3/kv/range", request);
    this.readAt = header.revision;
    this.live = null;
    for (const { mod_revision, version, create_revision, lease } of kvs ?? []) {
      const change = version === "1" ? "create" : "update";
      this.live = { revision: mod_revision, change, version, create_revision, lease };
    }
  }

  /** Lists the changes since the last call, and a page of older ones if `wantsOlder` is set. */
  async update() {
    if (this.listedAt) await this.listNewer();
    if (!this.listedAt) this.replace(await this.page({}));
    if (this.wantsOlder && this.next) {
      const { rows = [], next = "" } = await this.page({ before: this.next });
      this.listed = this.listed.concat(rows);
      this.next = next;
    }
    this.wantsOlder = false;
  }

  async listNewer() {
    const after = this.listedAt;
    const page = await this.page({ after });
    const { rows = [], oldest = "1" } = page;
    if (isAfter(oldest, after)) {
      // A compaction has overtaken this page, for example while it was hidden, so changes may be missing in between.
      this.listedAt = "";
    } else if (page.next) {
      this.replace(page);
    } else if (isAfter(page.header.revision, after)) {
      const length = Math.max(ROWS_MAX, this.listed.length);
      const all = rows.concat(this.listed);
      this.listed = all.slice(0, length);
      if (all.length > length) this.next = all[length - 1].revision;
      this.listedAt = page.header.revision;
    }
  }

  /** @param {Page} page */
  replace({ header, rows = [], next = "", oldest = "1" }) {
    this.listed = rows;
    this.listedAt = header.revision;
    this.next = next;
    this.oldest = oldest;
  }

  /**
   * @param {{ before?: string, after?: string }} bounds
   * @returns {Promise<Page>}
   */
  page(bounds) {
    return ask("/v3/console/history", { key: btoa(this.key), ...bounds });
  }
}
