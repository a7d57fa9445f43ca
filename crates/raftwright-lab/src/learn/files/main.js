// The page of `raft learn`: replays a lesson, and explains each event.

import { byId, make, setAttribute, setText } from "./dom.js";
import { Picture } from "./picture.js";
import { Player } from "./player.js";
import { Run } from "./run.js";
import { button, WhatIf } from "./what_if.js";

const PAPER = "https://raft.github.io/raft.pdf";
const THESIS = "https://github.com/ongardie/dissertation";

const { lessons, rules, can_run: canRun } = JSON.parse(byId("data").textContent);
const player = new Player(show);
const whatIf = new WhatIf(player, load);

let lesson;
let story;
let picture;
let shownEvent;

function openLesson() {
  lesson = lessons.find(({ name }) => `#${name}` === location.hash) ?? lessons[0];
  story = new Run(lesson.run, lesson.servers);
  picture = new Picture(story, (target) => {
    if (!canRun) return;
    whatIf.select(target);
    byId("actions").firstChild.focus();
  });
  whatIf.offer(lesson, story.servers);
  for (const link of byId("lessons").children) {
    setAttribute(link, "aria-current", link.hash === `#${lesson.name}` ? "page" : "false");
  }
  byId("lessons").querySelector("[aria-current=page]").scrollIntoView({ block: "nearest", inline: "center" });
  load(story);
}

function load(run, place) {
  const back = run === story ? [] : [backButton()];
  byId("branches").replaceChildren(...lesson.branches.map(branchButton), ...back);
  byId("time").max = run.end;
  shownEvent = null;
  player.load(run, place);
  if (place !== undefined) byId("next").focus();
}

function jumpTo(run) {
  load(run, run.first);
}

function backButton() {
  return button("Back to the story", () => jumpTo(story));
}

function branchButton({ question, run }) {
  return button(question, () => {
    const branch = new Run(run, lesson.servers);
    branch.first = branch.events.findIndex(({ text }) => text === question);
    jumpTo(branch);
  });
}

function show() {
  const { run, time, place } = player;
  const event = run.events[place];
  picture.show(run, time, event?.at === time ? event.host : null, whatIf.selected);
  if (canRun) whatIf.show();
  byId("time").value = time;
  setText(byId("clock"), seconds(time));
  setText(byId("play"), player.isPlaying ? "Pause" : "Play");
  if (event !== shownEvent) showEvent((shownEvent = event));
}

function showEvent(event) {
  const { run, place } = player;
  const position = `step ${place - run.first + 1} of ${run.events.length - run.first}`;
  setText(byId("position"), `${lesson.title}: ${place < run.first ? "before the story" : position}`);
  setText(byId("sentence"), event?.text ?? "The servers start, and connect to each other.");
  const rule = rules[event?.rule];
  byId("rule").hidden = !rule;
  if (rule) showRule(rule);
  const line = ({ at, text }) => make("li", "", make("time", "", seconds(at)), text);
  byId("events").replaceChildren(...run.events.slice(place < run.first ? 0 : run.first, place + 1).reverse().map(line));
  byId("onward").replaceChildren(...(player.isAtEnd ? onwardButtons() : []));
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
  setText(byId("section"), isPaper ? `Raft paper ${rule.section}` : `Raft ${rule.section}`);
  byId("section").href = isPaper ? PAPER : THESIS;
  setText(byId("function"), `${rule.function}()`);
  setText(byId("code-title"), rule.place);
  setText(byId("source"), rule.source);
}

function seconds(time) {
  return `${(time / 1000).toFixed(3)} s`;
}

function handleKey(event) {
  if (event.target.closest("input, select, dialog, .logs-frame") || event.altKey || event.ctrlKey || event.metaKey) return;
  if (event.key === "ArrowRight") player.next();
  if (event.key === "ArrowLeft") player.back();
}

byId("lessons").append(...lessons.map(({ name, title }, place) =>
  Object.assign(make("a", "", `${place + 1}. ${title}`), { href: `#${name}` })));
byId("own").hidden = !canRun;
byId("no-simulator").hidden = canRun;
byId("ring").style.setProperty("--cursor", canRun ? "pointer" : "default");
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
byId("time").addEventListener("input", (event) => player.goToTime(Number(event.target.value)));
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
