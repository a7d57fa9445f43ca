// The message inspector: a dialog that lists the messages of the current step, and explains the fields of one of them.

import { byId, make, setText } from "./dom.js";

const SENDER = "Sent implicitly here, because the connection identifies the sender.";
const VOTE_REQUEST = {
  candidateId: `The server that asks for the vote. ${SENDER}`,
  lastLogIndex: "The index of the candidate's last entry. It decides only if both logs end in the same term.",
  lastLogTerm: "The term of the candidate's last entry. A voter whose log ends in a later term denies its vote.",
  transfer: "True if the old leader asked for this election. Voters then ignore that they recently heard from it.",
};
const LEADER = {
  term: "The leader's term. A receiver with a higher term rejects the message.",
  leaderId: `The leader, so that followers can redirect clients. ${SENDER}`,
};

/** For each message: its purpose, and an explanation of each field. */
const HELP = {
  "AppendEntries": ["Replicates log entries. Without entries, it is a heartbeat.", {
    ...LEADER,
    prevLogIndex: "The index of the entry just before the new ones.",
    prevLogTerm: "The term of that entry. The follower rejects the message unless it has an entry with this index and term.",
    entries: "The entries to store, each with its index, content and term.",
    leaderCommit: "The leader's commit index. The follower commits up to here, but not past the last entry that this message covers.",
    round: "Numbers the heartbeat rounds that confirm the leader for reads.",
  }],
  "AppendEntries response": ["Tells the leader whether the follower's log matches its own.", {
    term: "The follower's current term. A leader that sees a higher term steps down.",
    success: "True if the term was current and the follower had an entry matching prevLogIndex and prevLogTerm.",
    matchIndex: "The follower has stored the leader's log up to here. In the paper, the leader computes this from its request.",
    rejectedIndex: "The prevLogIndex that did not match.",
    hintIndex: "The follower's last entry that could still match. It lets the leader lower nextIndex by more than one.",
    hintTerm: "The term of the entry at hintIndex.",
    reason: "Why the request was rejected.",
    lastIndex: "The index of the follower's last entry.",
    commitIndex: "The follower's commit index.",
    round: "The latest read round that the follower has received from this leader.",
  }],
  "RequestVote": ["A candidate asks for a vote.", {
    term: "The candidate's term. A receiver with a higher term denies its vote.",
    ...VOTE_REQUEST,
  }],
  "RequestVote response": ["Grants or denies a vote. The voter writes a granted vote to disk before it responds.", {
    term: "The voter's current term. A candidate that sees a higher term becomes a follower.",
    voteGranted: "True if the voter has not voted for another server in this term, and the candidate's log is up-to-date.",
    reason: "Why the vote was denied.",
  }],
  "PreVote": ["Asks whether a RequestVote would succeed, without changing any term or vote (thesis 9.6).", {
    term: "The term that the sender would start: its current term plus one.",
    ...VOTE_REQUEST,
  }],
  "PreVote response": ["Says whether the sender would grant its vote. This is not a promise.", {
    term: "The proposed term if the pre-vote is granted, and otherwise the voter's current term.",
    voteGranted: "True if the voter has not heard from a leader recently, and would vote for this candidate.",
    reason: "Why the pre-vote was denied.",
  }],
  "InstallSnapshot offer": ["Starts a snapshot transfer. The paper repeats these fields in every chunk; here they are sent once.", {
    ...LEADER,
    lastIncludedIndex: "The snapshot replaces all entries up to and including this index.",
    lastIncludedTerm: "The term of the entry at lastIncludedIndex.",
    size: "The size of the snapshot. The paper uses a done flag on the last chunk instead.",
  }],
  "InstallSnapshot progress": ["The follower asks for the snapshot's data, or reports how much it has received.", {
    offset: "The follower has all bytes before this offset.",
  }],
  "InstallSnapshot chunk": ["Carries a part of the snapshot.", {
    offset: "The position of this chunk in the snapshot, in bytes.",
    data: "The bytes of the chunk.",
  }],
  "InstallSnapshot response": ["Ends a snapshot transfer.", {
    result: "After a successful installation, the leader continues with the entry after lastIncludedIndex.",
  }],
  "ReadIndex": ["A follower asks the leader which entries a linearizable read must include (thesis 6.4).", {
    term: "The follower's current term.",
    request: "A number that the response repeats.",
  }],
  "ReadIndex response": ["Returns the read index, after a majority has confirmed the leader.", {
    term: "The responder's current term.",
    request: "The number of the request.",
    readIndex: "The leader's commit index. The follower answers the read once it has applied this index.",
    reason: "Why there is no read index.",
  }],
};

/** The fields that figures 2 and 13 of the paper define. All others are marked as extensions. */
const IN_PAPER = new Set(["term", "leaderId", "prevLogIndex", "prevLogTerm", "entries", "leaderCommit", "success", "candidateId",
  "lastLogIndex", "lastLogTerm", "voteGranted", "lastIncludedIndex", "lastIncludedTerm", "offset", "data"]);

/** The messages in the dialog's list. */
let listed = [];

/** Returns a one-line description, such as `n1 → n2: AppendEntries`. */
export function describeMessage({ from, to, name, kind }) {
  return `n${from} → n${to}: ${name}${{ beat: " (heartbeat)", no: " (rejected)" }[kind] ?? ""}`;
}

/** Returns the messages that have been in flight since the previous step, oldest first. */
export function messagesOfStep({ run, place, time, event }) {
  const since = place > run.first ? run.events[place - 1].at : event.at;
  return run.messagesIn(since, time, event).sort((one, other) => one.sent - other.sent);
}

/** Opens the dialog. Without `chosen`, it shows the latest message, and prefers one that is not routine. */
export function inspect(player, begin, chosen) {
  listed = messagesOfStep(player);
  if (!listed.length) return;
  const message = chosen ?? listed.findLast(({ idea }) => idea !== "Heartbeat") ?? listed.at(-1);
  byId("message-list").replaceChildren(...listed.map((one) =>
    new Option(`${((one.sent - begin) / 1000).toFixed(3)} s · ${describeMessage(one)}`)));
  byId("message-list").selectedIndex = listed.indexOf(message);
  showFields(message);
  byId("inspector").showModal();
}

function showFields(message) {
  const [purpose, explanations] = HELP[message.name];
  setText(byId("message-title"), describeMessage(message));
  setText(byId("message-purpose"), purpose);
  byId("fields").replaceChildren(...message.fields.map(([name, value]) => make("div", "",
    make("dt", "", name, IN_PAPER.has(name) ? "" : make("sup", "", "†")),
    make("dd", "field-value", value),
    make("dd", "field-help", explanations[name] ?? ""))));
}

byId("message-list").addEventListener("change", ({ target }) => showFields(listed[target.selectedIndex]));
