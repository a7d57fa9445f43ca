// The Keys view: the key tree, the deleted keys, and the open key with its buttons.

import { hasToken } from "./api.js";
import { keyLink, linkedKey } from "./bytes.js";
import { DeletedKeys } from "./deleted.js";
import { element, setText } from "./dom.js";
import { OpenKey } from "./key.js";
import { Tree } from "./tree.js";
import { Confirmation, Editor } from "./write.js";

/** @type {Tree} */
let tree;
/** @type {DeletedKeys} */
let deleted;
/** @type {OpenKey} */
let opened;
/** @type {{ key: string, text: string } | null} The outcome of a write, until the page shows the written key. */
let answer = null;

export const keysView = {
  name: "keys",
  title: "Keys",

  /**
   * @param {{ is_dev: boolean, is_administrator: boolean }} session
   * @param {() => void} refreshNow
   */
  start(session, refreshNow) {
    // `raft dev` reports every user as an administrator.
    tree = new Tree(refreshNow, session.is_administrator && !(session.is_dev && hasToken()));
    deleted = new DeletedKeys();
    opened = new OpenKey("", session.is_dev);
    startReading(refreshNow);
    if (session.is_dev) startWriting(refreshNow);
  },

  /** @param {string} argument */
  async refresh(argument) {
    const key = linkedKey(argument);
    if (key !== opened.key) {
      opened = new OpenKey(key, opened.mayWrite);
      tree.choose(key);
      deleted.choose(key);
    }
    const written = answer?.key === key ? answer : null;
    const results = await Promise.allSettled([tree.refresh(), opened.refresh()]);
    if (written) {
      setText(element("key-answer"), written.text);
      if (answer === written) answer = null;
    }
    for (const result of results) if (result.status === "rejected") throw result.reason;
  },
};

/**
 * Calls `act` with the value of the clicked button, which is the element with this ID or is inside it.
 * @param {string} id
 * @param {(value: string) => void} act
 */
function onButton(id, act) {
  element(id).addEventListener("click", ({ target }) => {
    const button = target instanceof Element && target.closest("button");
    if (button) act(button.value);
  });
}

/** @param {() => void} refreshNow */
function startReading(refreshNow) {
  onButton("download", () => opened.download());
  onButton("copy", copyCommand);
  onButton("formats", (format) => {
    opened.format = format;
    refreshNow();
  });
  onButton("versions", (revision) => {
    opened.choose(revision);
    refreshNow();
  });
  onButton("older", () => {
    opened.history.wantsOlder = true;
    refreshNow();
  });
}

/** @param {() => void} refreshNow */
function startWriting(refreshNow) {
  /** @type {import("./write.js").OnAnswer} */
  const onAnswer = (key, text) => {
    answer = { key, text };
    opened.chosen = null;
    location.hash = keyLink(key);
    deleted.reload();
    refreshNow();
  };
  const editor = new Editor(onAnswer);
  const confirmation = new Confirmation(onAnswer);
  element("new-key").hidden = false;
  onButton("new-key", () => editor.open());
  onButton("edit", () => opened.shown && editor.open(opened.key, opened.shown.value, opened.shown.row.revision));
  onButton("delete", () => opened.shown && confirmation.delete(opened.key, opened.shown.row.revision));
  onButton("undo", () => opened.shown && confirmation.undo(opened.key, opened.shown.row, opened.rows));
}

async function copyCommand() {
  const command = element("command");
  getSelection()?.selectAllChildren(command);
  try {
    await navigator.clipboard.writeText(command.textContent);
    setText(element("copy"), "Copied");
  } catch {
    // A page that is served over plain HTTP has no clipboard, except on localhost.
    setText(element("copy"), "Press Ctrl-C");
  }
}
