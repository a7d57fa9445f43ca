// The page of `raft learn`: replays a lesson and explains each event.

import { byId, make, setAttribute, setText } from "./dom.js";
import { cancelLink, linkTo, readLink, writeLink } from "./links.js";
import { inspect, messagesOfStep } from "./messages.js";
import { Picture } from "./picture.js";
import { Player } from "./player.js";
import { course, knows, Run } from "./run.js";
import { showTables } from "./tables.js";
import { button, WhatIf } from "./what_if.js";

const PAPER = "https://raft.github.io/raft.pdf";
const THESIS = "https://github.com/ongardie/dissertation";

const { lessons, rules, can_run: canRun } = course;
const player = new Player(show);
const whatIf = new WhatIf(player, load);

let lesson;
let picture;
let shownEvent;

/** Shows the step that the URL names. */
function openLink() {
  const link = readLink(lessons);
  lesson = link.lesson;
  const run = recordedRun(link.branch);
  picture = new Picture(run.servers, { select, inspect: openInspector, pause: () => player.pause() });
  whatIf.offer(lesson, run.servers);
  for (const tab of byId("lessons").children) setAttribute(tab, "aria-current", tab.hash === linkTo(lesson) ? "page" : "false");
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();

  const step = Math.min(link.step, run.events.length - run.first);
  load(run, run.first + step - 1, false);
  const problem = step < link.step ? "The step in this link does not exist. This is the last step." : link.problem;
  setText(byId("link-problem"), problem);
  byId("link-problem").hidden = !problem;
  // Correct the URL in place. A new history entry would make the Back button return to the same step.
  writeLink(linkTo(lesson, link.branch, step), true);
}

/** Returns the lesson's main run for 0, or else the "What if" branch with this number. */
function recordedRun(branch) {
  const { question, run: data } = branch ? lesson.branches[branch - 1] : lesson;
  const run = Object.assign(new Run(data, lesson), { branch });
  if (branch) run.first = run.events.findIndex(({ text }) => text === question);
  return run;
}

function select(target) {
  if (!canRun || byId("what-if").hidden) return;
  whatIf.select(target);
  byId("actions").firstChild.focus();
}

function openInspector(message) {
  player.pause();
  show();
  inspect(player, lesson.run.begin, message);
}

function load(run, place = run.first, movesFocus = true) {
  byId("step").max = run.events.length - run.first;
  shownEvent = null;
  player.load(run, place);
  if (movesFocus) byId("next").focus();
}

function backButton() {
  return button("Back to the lesson", () => load(recordedRun(0)));
}

function branchButton({ question }, place) {
  return button(question, () => load(recordedRun(place + 1)));
}

function show() {
  const { run, time, event } = player;
  const servers = run.serversAt(time).slice(0, knows(event, "Cluster") ? Infinity : 1);
  if (event !== shownEvent) showEvent((shownEvent = event));
  if (canRun) whatIf.show();
  showTables(player, servers);
  const count = messagesOfStep(player).length;
  byId("inspect").hidden = !knows(event, "Replication");
  setAttribute(byId("inspect"), "aria-disabled", !count);
  setText(byId("message-count"), `(${count})`);
  // The picture is drawn last, because it fills the remaining space.
  picture.show(player, servers, whatIf.selected);
  setText(byId("clock"), knows(event, "Timer") ? `${((time - lesson.run.begin) / 1000).toFixed(3)} s` : "");
  setText(byId("play"), player.isPlaying ? "Pause" : "Play");
}

function showEvent(event) {
  const step = player.place - player.run.first + 1;
  byId("step").value = step;
  byId("link-problem").hidden = true;
  // A run with the reader's own actions has no URL. Playback does not add an entry to the history for every step.
  if (player.run.branch !== undefined) writeLink(linkTo(lesson, player.run.branch, step), player.isPlaying);
  setText(byId("position"), `step ${step} of ${byId("step").max}`);
  setText(byId("title"), lesson.title);
  byId("sentence").replaceChildren(...event.text.split("*").map((part, place) => (place % 2 ? make("b", "", part) : part)));
  byId("story-card").scrollTop = 0;
  // The rules mention terms, so they stay hidden until terms are introduced.
  const rule = knows(event, "Term") && rules[event.rule];
  byId("rule").hidden = !rule;
  if (rule) showRule(rule);
  byId("welcome").hidden = knows(event, "Log") || step > 1;
  // The reader's own actions can produce any kind of event, so they require all basic ideas.
  byId("what-if").hidden = !knows(event, "Index");
  byId("onward").replaceChildren(...(player.isAtEnd ? onwardButtons() : []));
  setAttribute(byId("back"), "aria-disabled", step === 1);
  setAttribute(byId("next"), "aria-disabled", player.isAtEnd);
  document.body.dataset.atEnd = player.isAtEnd;
}

/** Returns the buttons that are offered after the last step. */
function onwardButtons() {
  const next = lessons[lessons.indexOf(lesson) + 1];
  const onward = next && button(`Next lesson: ${next.title}`, () => {
    cancelLink();
    location.hash = next.name;
    byId("next").focus();
  }, "");
  return [...(onward ? [onward] : []), ...(player.run.branch === 0 ? lesson.branches.map(branchButton) : [backButton()])];
}

function showRule(rule) {
  const isPaper = !rule.section.startsWith("thesis");
  setText(byId("statement"), rule.statement);
  setText(byId("section"), isPaper ? `paper ${rule.section}` : `Ongaro's ${rule.section}`);
  byId("section").title = isPaper ? "" : "The PhD thesis of Diego Ongaro, an author of Raft. It extends the paper.";
  byId("section").href = isPaper ? PAPER : THESIS;
  setText(byId("function"), `${rule.function}()`);
  setText(byId("code-title"), rule.place);
  setText(byId("source"), rule.source);
}

function handleKey(event) {
  if (event.target.closest("input, select, dialog") || event.altKey || event.ctrlKey || event.metaKey) return;
  if (event.key === "ArrowRight") player.next();
  if (event.key === "ArrowLeft") player.back();
}

byId("lessons").append(...lessons.map(({ name, title }, place) =>
  Object.assign(make("a", "", place + 1, make("span", "", `. ${title}`)), { href: `#${name}`, title })));
byId("own").hidden = !canRun;
byId("no-simulator").hidden = canRun;
byId("back").addEventListener("click", () => player.back());
byId("next").addEventListener("click", () => player.next());
byId("play").addEventListener("click", () => {
  if (!player.isPlaying) return player.play();
  player.pause();
  show();
});
byId("speed").addEventListener("change", (event) => {
  player.speed = Number(event.target.value);
  if (player.isPlaying) player.play();
});
byId("step").addEventListener("input", (event) => player.goToEvent(player.run.first + event.target.valueAsNumber - 1));
byId("function").addEventListener("click", (event) => {
  event.preventDefault();
  player.pause();
  show();
  byId("code").showModal();
});
byId("inspect").addEventListener("click", () => openInspector());
addEventListener("keydown", handleKey);
addEventListener("hashchange", openLink);
addEventListener("resize", show);
openLink();
