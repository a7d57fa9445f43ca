// Defines `visitNextLesson`, which visits every step of one lesson and of its branches. After the last lesson, it
// returns the number of steps, and all faults. One call for all lessons would exceed the timeout on a busy machine.

const one = (selector) => document.querySelector(selector);
const all = (selector) => [...document.querySelectorAll(selector)]
  .filter((element) => element.checkVisibility() && !element.closest("[hidden]"));
const box = (element) => element.getBoundingClientRect();
const isIn = (inner, outer) => ["left", "top"].every((side) => inner[side] >= outer[side] - 1)
  && ["right", "bottom"].every((side) => inner[side] <= outer[side] + 1);
const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;

/** Each part of the page, and what must be inside it without scrolling. */
const PARTS = {
  ".top": "a",
  "#story-card": "#sentence, #rule, #onward button",
  "#cluster-card": ".disc, #cluster text, #client, #lists li, #symbols li, #target, #actions button",
  "#log-frame": "th, .slot",
  "#controls": "button, input",
};

/** Words of the sentence that introduces an idea, and the elements or words that must not be shown before. */
const IDEAS = [
  ["its log", ".slot", /\blog/i],
  ["new entry", null, /entr(y|ies)/],
  ["two more servers", ".node:nth-child(2) .disc, .wire", /n2|cluster/],
  ["is the leader", ".node[data-role=leader]", /leader|follower/],
  ["dashed border", "[data-waits=true]", null],
  ["sends the new entry", ".pulse", null],
  ["acknowledges", ".pulse-ack", /acknowledge/],
  ["is committed", null, /commit/],
  ["sends a heartbeat", ".pulse-beat", /heartbeat/],
  ["election timer", ".timer:not([stroke-dasharray^='0 '])", /timer/],
  ["leader of term 1", "#stage [data-term]:not([data-term='1'])", /\bterm/],
  ["pre-vote", ".pulse-ask", /vote|candidate/],
  ["says yes", ".pulse-vote", null],
  ["a no-op", "[data-kind=noop]", /no-op/],
  ["a session", "[data-kind=session]", /session/],
  ["its index", "[data-kind=voters], [data-kind=audit], #target", /index/],
  ["nextIndex", ".progress", /nextIndex|matchIndex/],
];

const faults = [];
let steps = 0;
/** Number of ideas that the lessons have introduced. */
let known = 0;

function layoutFaults() {
  const screen = { left: 0, top: 0, right: visualViewport.width, bottom: visualViewport.height };
  const parts = all(Object.keys(PARTS).join());
  const found = parts.flatMap((part) => [
    !isIn(box(part), screen) && `${part.id} is not on the screen`,
    parts.some((other) => other !== part && overlap(box(part), box(other))) && `${part.id} overlaps another part`,
  ]);
  for (const [part, inside] of Object.entries(PARTS)) {
    const outside = all(`${part} :is(${inside})`).filter((element) => element.textContent || element.matches(".disc, input"))
      .filter((element) => !isIn(box(element), box(one(part))));
    found.push(...outside.map((element) => `"${element.textContent}" is outside of ${part}`));
  }
  const labels = all("#cluster :is(.disc, text)").filter((element) => element.textContent || element.matches(".disc"));
  found.push(all("#inspect").length > 0 && labels.some((label) => overlap(box(label), box(one("#inspect")))) && "#inspect covers the cluster");
  found.push(known > 0 && all("#log-table tbody tr").length !== all(".disc").length && "a log is missing");
  return [...found, visualViewport.scale !== 1 && "the page is zoomed"];
}

/** Finds labels that are too small to read, and symbols that the legend does not explain. */
function labelFaults() {
  const pixels = (label) => parseFloat(getComputedStyle(label).fontSize) * (label.getScreenCTM?.().a ?? 1);
  const labels = all("#cluster text, #log-table :is(th, i, b, small)").filter((label) => label.textContent);
  const found = labels.map((label) => pixels(label) < 10.9 && `"${label.textContent}" has ${pixels(label)} px`);
  return [...found, all(".pulse").length > 0 && !all("#symbols li").length && "the legend is missing"];
}

function earlyIdeas() {
  if (known < IDEAS.length && one("#sentence").textContent.includes(IDEAS[known][0])) known += 1;
  const text = one("#stage").innerText.replace(one("#title").innerText, "");
  return IDEAS.slice(known).map(([words, elements, pattern]) =>
    ((elements && all(elements).length) || pattern?.test(text)) && `it shows too early what "${words}" introduces`);
}

/** The messages whose fields have been checked. */
const explained = new Set();

/** Opens the inspector, and checks that every field has an explanation. */
function unexplainedFields() {
  if (one("#inspect").hidden || one("#inspect").ariaDisabled === "true") return [];
  one("#inspect").click();
  const found = [];
  for (const option of one("#message-list").options) {
    const name = option.text.split(": ")[1];
    if (explained.has(name)) continue;
    explained.add(name);
    option.selected = true;
    one("#message-list").dispatchEvent(new Event("change"));
    found.push(...all("#fields .field-help:empty").map((help) => `${name} does not explain ${help.parentNode.firstChild.textContent}`));
  }
  one("#inspector").close();
  return found;
}

/** Steps through a run with the Next button. The slider must count the steps. */
function visit(name) {
  for (let step = 1; ; step += 1) {
    const { value, max } = one("#step");
    const isAtEnd = document.body.dataset.atEnd === "true";
    const isCounted = Number(value) === step && isAtEnd === (value === max);
    const found = [...earlyIdeas(), ...layoutFaults(), ...labelFaults(), ...unexplainedFields(), !isCounted && `the slider is at ${value} of ${max}`];
    faults.push(...found.filter(Boolean).map((fault) => `${name}, step ${step}: ${fault}`));
    steps += 1;
    if (isAtEnd || !isCounted) return;
    one("#next").click();
  }
}

function openLesson(hash) {
  history.replaceState(null, "", hash);
  dispatchEvent(new Event("hashchange"));
}

const lessons = all("#lessons a").map((link) => link.hash);
window.visitNextLesson = () => {
  const hash = lessons.shift();
  openLesson(hash);
  visit(hash);
  for (const [place, { textContent }] of all("#onward .quiet").entries()) {
    openLesson(hash);
    one("#step").value = one("#step").max;
    one("#step").dispatchEvent(new Event("input"));
    all("#onward .quiet")[place].click();
    visit(textContent);
  }
  if (lessons.length) return null;
  if (!explained.size) faults.push("no message was inspected");
  if (known < IDEAS.length) faults.push(`no sentence has "${IDEAS[known][0]}"`);
  return { steps, faults };
};
