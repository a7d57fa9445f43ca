// The form that appends a message to the log, and the list of results.

import { request } from "./api.js";
import { byId, make } from "./dom.js";

const ANSWERS_MAX = 3;

/** The message of the isolated-leader experiment if the input field is empty. */
const LOST_MESSAGE = "lost write";

/** Shown under `raft dev` if no leader accepted a message, for example because the user has cut off the leader. */
const EXPERIMENT_HINT = "To append at a leader that is cut off, press Heal all and use the button “Isolate the leader, then append”.";

/** Activates the form. `canIsolate` adds the experiment that only `raft dev` offers. */
export function startAppending(canIsolate) {
  const form = byId("append");
  const input = byId("message");
  const button = form.querySelector("button");
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const message = input.value;
    if (!message) {
      input.focus();
      return;
    }
    button.disabled = true;
    const result = await append(message);
    if (canIsolate && result.outcome === "nothing_sent") result.remark += ` · ${EXPERIMENT_HINT}`;
    show(result);
    button.disabled = false;
    input.select();
    input.focus();
  });

  const experiment = byId("lost-write");
  experiment.hidden = !canIsolate;
  experiment.addEventListener("click", async () => {
    experiment.disabled = true;
    show(await appendAtIsolatedLeader(input.value || LOST_MESSAGE));
    experiment.disabled = false;
  });
}

/** Isolates the leader and appends a message to its log. Returns the result in the same form as `append`. */
async function appendAtIsolatedLeader(message) {
  try {
    const response = await request("/v1/dev/lost-write", { body: message });
    const { error, server, index, term } = await response.json();
    if (error) return { outcome: error.outcome ?? "not_applied", text: error.what, remark: error.hint ?? "" };
    return {
      outcome: "uncommitted",
      text: `${server} appended entry ${index} in term ${term}, but cannot commit it while it is cut off`,
      remark: "Press Heal all after a new leader is elected, and the entry is overwritten. If you heal sooner, it can "
        + "still reach a majority and commit. (“hello” was committed first to open the client's session, which an "
        + "isolated leader cannot do.)",
    };
  } catch {
    return { outcome: "unknown", text: "outcome unknown: the connection was lost", remark: "" };
  }
}

/** Sends a message. Returns the outcome, a description and a remark. */
async function append(message) {
  const begun = performance.now();
  try {
    const response = await request("/v1/log", { body: message });
    const answer = await response.json();
    const took = `${Math.max(1, Math.round(performance.now() - begun))} ms`;
    if (answer.error) {
      const { outcome, what, hint } = answer.error;
      return { outcome, text: what, remark: [hint, took].filter(Boolean).join(" · ") };
    }
    const way = answer.forwarded_to && `forwarded to ${answer.forwarded_to}`;
    return {
      outcome: "applied",
      text: `appended at index ${answer.index}, term ${answer.term}`,
      remark: [way, took].filter(Boolean).join(" · "),
    };
  } catch {
    // The server may have received the message before the connection failed.
    const remark = "check the log before you send it again";
    return { outcome: "unknown", text: "outcome unknown: the connection was lost", remark };
  }
}

function show({ outcome, text, remark }) {
  const line = make("li", "", make("span", "", text, " ", make("small", "", remark)));
  line.dataset.outcome = outcome;
  const list = byId("answers");
  list.prepend(line);
  while (list.children.length > ANSWERS_MAX) list.lastChild.remove();
}
