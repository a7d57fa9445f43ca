// The dialogs that put, edit and delete a key, and that undo a change.
//
// Each write is conditional on the revision that the user saw when the dialog opened, so it never overwrites a change
// that the user does not know about.

import { ask } from "./api.js";
import { counted, fromText, keyText, toText } from "./bytes.js";
import { element, setText, typedElement } from "./dom.js";
import { isAfter } from "./history.js";
import { messageOf } from "./task.js";
import { showRemark, showValue } from "./value.js";

/** @import { Row } from "./history.js" */

/** The revision of a key that does not exist, as a transaction compares it. */
const MISSING = "0";

/** Matches control characters other than tabs and line breaks, which a text field does not show. */
const CONTROL = /[^\P{Cc}\t\r\n]/u;

/**
 * Returns whether a text field can hold a value exactly. It turns every line break into LF, so all must be alike.
 * @param {string} value
 */
export function isEditable(value) {
  const text = toText(value);
  return text !== null && !CONTROL.test(text) && !hasMixedLineBreaks(text);
}

/** @param {string} text */
function hasMixedLineBreaks(text) {
  return text.includes("\r") && /\r(?!\n)|(?<!\r)\n/.test(text);
}

/**
 * Runs an operation if the key's last change is still `seen`. Otherwise, returns the key's current state.
 * @param {string} key
 * @param {string} seen
 * @param {object} operation
 * @returns {Promise<{ isWritten: boolean, revision: string, value: string }>}
 */
async function writeIfUnchanged(key, seen, operation) {
  const { header, succeeded, responses } = await ask("/v3/kv/txn", {
    compare: [{ key: btoa(key), target: "MOD", result: "EQUAL", mod_revision: seen }],
    success: [operation],
    failure: [{ request_range: { key: btoa(key) } }],
  });
  if (succeeded) return { isWritten: true, revision: header.revision, value: "" };
  const [record] = responses[0].response_range.kvs ?? [];
  return { isWritten: false, revision: record?.mod_revision ?? MISSING, value: atob(record?.value ?? "") };
}

/** @typedef {(key: string, answer: string) => void} OnAnswer Shows a key, with the outcome of a write. */

/** The dialog that puts a new key or edits a value. */
export class Editor {
  dialog = typedElement("editor", HTMLDialogElement);
  keyField = typedElement("put-key", HTMLInputElement);
  valueField = typedElement("put-value", HTMLTextAreaElement);
  crlf = typedElement("put-crlf", HTMLInputElement);
  /** The key that is edited. Empty for a new key. */
  key = "";
  seen = MISSING;
  /** The revision of the value that was in the way of the last attempt. */
  conflict = MISSING;

  /** @param {OnAnswer} onAnswer */
  constructor(onAnswer) {
    this.onAnswer = onAnswer;
    element("put").addEventListener("submit", (event) => {
      event.preventDefault();
      this.put(this.seen);
    });
    element("overwrite").addEventListener("click", () => this.put(this.conflict));
    element("put-cancel").addEventListener("click", () => this.dialog.close());
    this.keyField.addEventListener("input", () => this.showProblem(""));
    this.keyField.addEventListener("keydown", (event) => {
      if (event.key !== "Enter" || event.isComposing) return;
      event.preventDefault();
      this.valueField.focus();
    });
    this.valueField.addEventListener("keydown", (event) => {
      if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) element("put-submit").click();
    });
    this.valueField.addEventListener("paste", (event) => this.checkPaste(event.clipboardData?.getData("text") ?? ""));
  }

  /**
   * Opens the dialog. Without arguments, it puts a new key.
   * @param {string} key
   * @param {string} value
   * @param {string} seen
   */
  open(key = "", value = "", seen = MISSING) {
    this.key = key;
    this.seen = seen;
    setText(element("editor-title"), key ? "Edit the value" : "Put a new key");
    this.keyField.value = keyText(key);
    this.keyField.readOnly = Boolean(key);
    this.valueField.value = toText(value) ?? "";
    this.crlf.checked = value.includes("\r\n");
    this.showProblem("");
    this.dialog.showModal();
    (key ? this.valueField : this.keyField).focus();
  }

  /**
   * Keeps the line breaks of pasted text, or says that they change.
   * @param {string} text
   */
  checkPaste(text) {
    if (!/[\r\n]/.test(text)) return;
    const { value, selectionStart, selectionEnd } = this.valueField;
    const isCrlf = text.includes("\r\n");
    if (!(value.slice(0, selectionStart) + value.slice(selectionEnd)).includes("\n")) this.crlf.checked = isCrlf;
    if (isCrlf === this.crlf.checked && !hasMixedLineBreaks(text)) return;
    this.showProblem(`The line breaks are mixed. All of them will be stored as ${this.crlf.checked ? "CRLF" : "LF"}.`);
  }

  /** @param {string} seen */
  async put(seen) {
    const key = this.key || fromText(this.keyField.value);
    const text = this.crlf.checked ? this.valueField.value.replaceAll("\n", "\r\n") : this.valueField.value;
    // An existing key keeps its lease.
    const request_put = { key: btoa(key), value: btoa(fromText(text)), ignore_lease: seen !== MISSING };
    const fields = typedElement("put-fields", HTMLFieldSetElement);
    fields.disabled = true;
    try {
      const { isWritten, revision, value } = await writeIfUnchanged(key, seen, { request_put });
      if (isWritten) {
        this.dialog.close();
        this.onAnswer(key, `Put at revision ${revision}.`);
      } else {
        this.showConflict(seen, revision, value);
      }
    } catch (failure) {
      this.showProblem(messageOf(failure));
    }
    fields.disabled = false;
    if (this.dialog.open) this.valueField.focus();
  }

  /**
   * @param {string} seen
   * @param {string} revision
   * @param {string} value
   */
  showConflict(seen, revision, value) {
    const isDeleted = revision === MISSING;
    let what = `The key was changed at revision ${revision}. Its value is now:`;
    if (isDeleted) what = "The key has been deleted in the meantime.";
    else if (seen === MISSING) what = "The key already exists, with this value:";
    this.showProblem(`Nothing was written. ${what}`);
    this.conflict = revision;
    showValue(element("put-current"), value, "", "text");
    element("put-current").hidden = isDeleted;
    setText(element("overwrite"), isDeleted ? "Create it again" : "Overwrite");
    element("overwrite").hidden = false;
  }

  /** @param {string} text */
  showProblem(text) {
    setText(element("put-problem"), text);
    showRemark(element("put-current"), "");
    element("put-current").hidden = true;
    element("overwrite").hidden = true;
  }
}

/** The dialog that says what a deletion or an undo will do, and then does it. */
export class Confirmation {
  dialog = typedElement("confirmation", HTMLDialogElement);

  /** @param {OnAnswer} onAnswer */
  constructor(onAnswer) {
    this.onAnswer = onAnswer;
    element("confirm-cancel").addEventListener("click", () => this.dialog.close());
  }

  /**
   * @param {string} key
   * @param {string} seen
   */
  delete(key, seen) {
    this.open(key, "Delete", `This deletes the key, unless it has changed after revision ${seen}.`, async () => {
      const { isWritten, revision } = await writeIfUnchanged(key, seen, { request_delete_range: { key: btoa(key) } });
      if (isWritten) return `Deleted at revision ${revision}.`;
      if (revision === MISSING) return "Nothing was written, because the key was already deleted.";
      return `Nothing was written, because the key was changed at revision ${revision}.`;
    });
  }

  /**
   * @param {string} key
   * @param {Row} row The change to undo.
   * @param {Row[]} rows The changes that the page shows, newest first.
   */
  undo(key, { revision, change }, rows) {
    const [newest] = rows;
    const before = `before revision ${revision}`;
    let effect = `This replaces the key's value with the one from ${before}.`;
    if (change === "create") effect = `This deletes the key, because it did not exist just ${before}.`;
    else if (newest.change === "delete") effect = `This creates the key again, with its value from ${before}.`;
    const later = rows.filter((other) => isAfter(other.revision, revision)).length;
    const isListed = rows.some((other) => other.revision === revision);
    if (later) effect += ` It also undoes ${isListed ? "" : "at least "}${counted(later, "later change")}.`;
    this.open(key, "Undo", effect, async () => {
      const done = await ask("/v3/console/undo", { key: btoa(key), revision, seen: newest.revision });
      if (done.skipped) return `Nothing was written: ${done.skipped}`;
      if (!done.change) return `Nothing was written, because the key is already as it was ${before}.`;
      return `The key is back to its state ${before}.`;
    });
  }

  /**
   * @param {string} key
   * @param {string} verb
   * @param {string} effect
   * @param {() => Promise<string>} write Returns the outcome as a sentence.
   */
  open(key, verb, effect, write) {
    const button = typedElement("confirm", HTMLButtonElement);
    setText(element("confirm-key"), keyText(key));
    setText(element("confirm-effect"), effect);
    setText(element("confirm-problem"), "");
    setText(button, verb);
    button.onclick = async () => {
      button.disabled = true;
      try {
        this.onAnswer(key, await write());
        this.dialog.close();
      } catch (failure) {
        setText(element("confirm-problem"), messageOf(failure));
      }
      button.disabled = false;
    };
    this.dialog.showModal();
  }
}
