// The page of `raft learn`: replays a lesson, and explains each event.

import { byId, make, setAttribute, setText } from "./dom.js";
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
let story;
let picture;
let shownEvent;

function openLesson() {
  lesson = lessons.find(({ name }) => `#${name}` === location.hash) ?? lessons[0];
  story = new Run(lesson.run, lesson);
  picture = new Picture(story.servers, (target) => {
    if (!canRun || byId("what-if").hidden) return;
    whatIf.select(target);
    byId("actions").firstChild.focus();
  });
  whatIf.offer(lesson, story.servers);
  for (const link of byId("lessons").children) {
    setAttribute(link, "aria-current", link.hash === `#${lesson.name}` ? "page" : "false");
  }
  load(story);
}

function load(run, place) {
  byId("step").max = run.events.length - run.first;
  shownEvent = null;
  player.load(run, place);
  if (place !== undefined) byId("next").focus();
}

function backButton() {
  return button("Back to the story", () => load(story, story.first));
}

function branchButton({ question, run }) {
  return button(question, () => {
    const branch = new Run(run, lesson);
    branch.first = branch.events.findIndex(({ text }) => text === question);
    load(branch, branch.first);
  });
}

function show() {
  const { run, time, event } = player;
  const servers = run.serversAt(time).slice(0, knows(event, "Cluster") ? Infinity : 1);
  if (event !== shownEvent) showEvent((shownEvent = event));
  if (canRun) whatIf.show();
  showTables(player, servers);
  // The picture comes last, because it takes the room that is left.
  picture.show(player, servers, whatIf.selected);
  setText(byId("clock"), knows(event, "Timer") ? `${((time - lesson.run.begin) / 1000).toFixed(3)} s` : "");
  setText(byId("play"), player.isPlaying ? "Pause" : "Play");
}

function showEvent(event) {
  const step = player.place - player.run.first + 1;
  byId("step").value = step;
  setText(byId("position"), `step ${step} of ${byId("step").max}`);
  setText(byId("title"), lesson.title);
  byId("sentence").replaceChildren(...event.text.split("*").map((part, place) => (place % 2 ? make("b", "", part) : part)));
  byId("story-card").scrollTop = 0;
  // The statements of the rules speak of terms.
  const rule = knows(event, "Term") && rules[event.rule];
  byId("rule").hidden = !rule;
  if (rule) showRule(rule);
  byId("welcome").hidden = knows(event, "Log") || step > 1;
  // The reader's own actions can cause anything.
  byId("what-if").hidden = !knows(event, "Index");
  byId("onward").replaceChildren(...(player.isAtEnd ? onwardButtons() : []));
  setAttribute(byId("back"), "aria-disabled", step === 1);
  setAttribute(byId("next"), "aria-disabled", player.isAtEnd);
  document.body.dataset.atEnd = player.isAtEnd;
}

/** The ways to go on after the last event. */
function onwardButtons() {
  const next = lessons[lessons.indexOf(lesson) + 1];
  const onward = next && button(`Next story: ${next.title}`, () => {
    location.hash = next.name;
    byId("next").focus();
  }, "");
  return [...(onward ? [onward] : []), ...(player.run === story ? lesson.branches.map(branchButton) : [backButton()])];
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
addEventListener("keydown", handleKey);
addEventListener("hashchange", openLesson);
addEventListener("resize", show);
openLesson();
