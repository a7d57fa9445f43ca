// Keeps the URL in sync with the current step, so that a step can be shared, reloaded and revisited.
//
//   #election              the first step of a lesson
//   #election/7            its seventh step
//   #election/what-if-1/3  the third step of its first "What if" branch

/** The URL is updated once the reader has stayed on a step this long. Browsers limit the rate of history updates. */
const SETTLE_MS = 150;

let timer;

/** Returns the URL fragment of a step. `branch` and `step` start at 1, and branch 0 is the main run. */
export function linkTo(lesson, branch = 0, step = 1) {
  return `#${lesson.name}${branch ? `/what-if-${branch}` : ""}${step > 1 ? `/${step}` : ""}`;
}

/** Parses the current URL. If it is invalid, returns the closest valid position and a `problem` to display. */
export function readLink(lessons) {
  cancelLink();
  const [name, ...rest] = location.hash.slice(1).split("/");
  const lesson = lessons.find((lesson) => lesson.name === name);
  if (!lesson) {
    const problem = location.hash ? "The lesson in this link does not exist. This is the first lesson." : "";
    return { lesson: lessons[0], branch: 0, step: 1, problem };
  }
  const match = rest.join("/").match(/^(?:what-if-([1-9]\d*)(?:\/|$))?([1-9]\d*)?$/);
  const [branch, step] = [Number(match?.[1] ?? 0), Number(match?.[2] ?? 1)];
  if (!match || branch > lesson.branches.length) {
    return { lesson, branch: 0, step: 1, problem: "The step in this link does not exist. This is the start of the lesson." };
  }
  return { lesson, branch, step, problem: "" };
}

/** Sets the URL after a short delay. Unless `replaces` is set, the browser's Back button returns to the previous URL. */
export function writeLink(link, replaces) {
  cancelLink();
  if (link === location.hash) return;
  timer = setTimeout(() => history[replaces ? "replaceState" : "pushState"](null, "", link), SETTLE_MS);
}

/** Cancels an update of the URL that is still waiting. */
export function cancelLink() {
  clearTimeout(timer);
}
