// Shows a value as text, JSON, a Kubernetes object or hex, and compares two values. Values are only inserted as text nodes.

import { escaped, fromText, toHex, toText } from "./bytes.js";
import { differences } from "./diff.js";
import { make } from "./dom.js";
import { kubernetesJson } from "./kubernetes.js";

/** The limit on how much of a value is shown. More would make the page slow. */
const BYTES_MAX = 64 << 10;
const LINES_MAX = 2000;

/** A larger value is not parsed. */
const JSON_BYTES_MAX = 2 << 20;
const DEPTH_MAX = 32;

/** Matches a token of valid JSON: a string, an empty list or object, punctuation, or any other value. */
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\[\s*\]|\{\s*\}|[{}[\],:]|[^\s{}[\],:"]+/g;

/** Returns the formats that suit a value, best first. */
export function formatsOf(value) {
  if (value.length <= JSON_BYTES_MAX && kubernetesJson(value)) return ["kubernetes", "hex", "text"];
  const text = toText(value);
  if (text === null || /[\0-\x08\x0e-\x1f]/.test(text)) return ["hex", "text"];
  try {
    if (value.length <= JSON_BYTES_MAX && typeof JSON.parse(text) === "object") return ["json", "text", "hex"];
  } catch {
    // The value is text, but not JSON.
  }
  return ["text", "hex"];
}

const isJson = (format) => format === "json" || format === "kubernetes";

/** Returns the first lines of a value, and whether there are more. */
function linesOf(value, format) {
  if (isJson(format) && !formatsOf(value).includes(format)) format = "text";
  const data = isJson(format) ? indented(format === "json" ? toText(value) : kubernetesJson(value)) : value;
  const shown = data.slice(0, BYTES_MAX);
  const lines = format === "hex" ? hexLines(shown) : escaped(shown, "\n\t").split("\n");
  return { lines: lines.slice(0, LINES_MAX), isCut: data.length > BYTES_MAX || lines.length > LINES_MAX };
}

/** Changes only the white space: `JSON.stringify` would round large numbers and drop repeated names. */
function indented(json) {
  let [result, depth] = ["", 0];
  const newLine = (step) => `\n${"  ".repeat(Math.min((depth += step), DEPTH_MAX))}`;
  for (const [token] of json.matchAll(JSON_TOKEN)) {
    if (result.length > BYTES_MAX) break;
    if (token === "{" || token === "[") result += token + newLine(1);
    else if (token === "}" || token === "]") result += newLine(-1) + token;
    else if (token === ",") result += token + newLine(0);
    else result += token === ":" ? ": " : token;
  }
  return fromText(result.slice(0, BYTES_MAX + 1));
}

function hexLines(data) {
  const width = matchMedia("(max-width: 700px)").matches ? 8 : 16;
  return Array.from({ length: Math.ceil(data.length / width) }, (_, line) => {
    const part = data.slice(line * width, (line + 1) * width);
    const hex = [...part].map(toHex).join(" ").padEnd(3 * width - 1);
    return `${(line * width).toString(16).padStart(4, "0")}  ${hex}  ${part.replace(/[^ -~]/g, "·")}`;
  });
}

/** Highlights the syntax of a line. */
function highlighted(line, format) {
  if (format === "hex") return [make("span", "offset", line.slice(0, 4)), line.slice(4)];
  const parts = isJson(format) && line.match(/^( *)("[^"\\]*(?:\\.[^"\\]*)*"(?=: ))?(: )?(.*?)(,?)$/s);
  if (!parts) return [line];
  const [, indent, name = "", colon = "", value, comma] = parts;
  const kind = value.startsWith('"') ? "json-text" : /^[\w-]/.test(value) ? "json-word" : "";
  return [indent, make("span", "json-name", name), colon, make("span", kind, value), comma];
}

const remark = (text) => make("div", "remark", text);

export function showValue(place, value, format) {
  const { lines, isCut } = linesOf(value, format);
  place.dataset.format = format;
  place.replaceChildren(...(value ? lines.map((line) => make("div", "", ...highlighted(line, format))) : [remark("The value is empty.")]));
  if (isCut) place.append(remark("The value is truncated. Download it to see all of it."));
}

export function showDifferences(place, before, after, format) {
  const [old, now] = [linesOf(before, format), linesOf(after, format)];
  const lines = differences(old.lines, now.lines);
  place.dataset.format = format;
  place.replaceChildren(...lines.map(([kind, line]) => make({ removed: "del", added: "ins" }[kind] ?? "div", kind, line)));
  if (before === after) place.append(remark("The same value was put again."));
  else if (old.isCut || now.isCut) place.append(remark("Only the beginnings of the values are compared."));
  else if (!lines.length) place.append(remark("The difference is not visible in this format."));
}
