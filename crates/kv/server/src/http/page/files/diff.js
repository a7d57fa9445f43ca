// The differences between two lists of lines.

/** Unchanged lines that are shown next to a change. */
const CONTEXT = 3;

/** Above this many pairs of lines, the whole changed region is shown as replaced. */
const PAIRS_MAX = 4e6;

/** Returns `[kind, line]` for each line to show: `removed`, `added`, `same`, or `gap` for lines that are left out. */
export function differences(before, after) {
  const shorter = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shorter && before[head] === after[head]) head += 1;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail += 1;
  const middle = (lines) => lines.slice(head, lines.length - tail);
  const same = (lines) => lines.map((line) => ["same", line]);
  const all = same(after.slice(0, head)).concat(aligned(middle(before), middle(after)), same(after.slice(after.length - tail)));
  const isShown = all.map((_, at) => all.slice(Math.max(0, at - CONTEXT), at + CONTEXT + 1).some(([kind]) => kind !== "same"));
  if (!isShown.includes(true)) return [];
  return all.flatMap((line, at) => (isShown[at] ? [line] : at === 0 || isShown[at - 1] ? [["gap", "⋯"]] : []));
}

/** Keeps the longest common subsequence. */
function aligned(before, after) {
  const width = after.length + 1;
  // The length of that subsequence for each pair of suffixes of the two lists.
  const common = new Uint16Array(before.length * after.length > PAIRS_MAX ? 0 : (before.length + 1) * width);
  const length = (one, other) => common[one * width + other] ?? 0;
  for (let one = common.length ? before.length - 1 : -1; one >= 0; one -= 1) {
    for (let other = after.length - 1; other >= 0; other -= 1) {
      common[one * width + other] = before[one] === after[other]
        ? length(one + 1, other + 1) + 1
        : Math.max(length(one + 1, other), length(one, other + 1));
    }
  }
  const lines = [];
  for (let one = 0, other = 0; one < before.length || other < after.length; ) {
    if (before[one] === after[other]) {
      lines.push(["same", before[one++]]);
      other += 1;
    } else if (other === after.length || (one < before.length && length(one + 1, other) >= length(one, other + 1))) {
      lines.push(["removed", before[one++]]);
    } else {
      lines.push(["added", after[other++]]);
    }
  }
  return lines;
}
