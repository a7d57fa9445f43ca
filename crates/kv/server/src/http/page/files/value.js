// Shows a value and a difference, as the server has decoded them, or a value's raw bytes. Only text nodes are inserted.

import { escaped, fromText, toHex } from "./bytes.js";
import { make } from "./dom.js";

/** The limit on how much of a value is shown. More would make the page slow. */
const BYTES_MAX = 64 << 10;
const LINES_MAX = 2000;

/** Returns the formats that suit a value, best first. `format` is what the server has recognized. */
export function formatsOf(format) {
  if (format === "binary") return ["hex", "text"];
  return isDecoded(format) ? [format, "text", "hex"] : ["text", "hex"];
}

const isDecoded = (format) => format === "json" || format === "kubernetes";

/** Returns the first lines of a value, and whether there are more. */
function linesOf(value, readable, format) {
  const data = isDecoded(format) ? fromText(readable.slice(0, BYTES_MAX + 1)) : value;
  const shown = data.slice(0, BYTES_MAX);
  const lines = format === "hex" ? hexLines(shown) : escaped(shown, "\n\t").split("\n");
  return { lines: lines.slice(0, LINES_MAX), isCut: data.length > BYTES_MAX || lines.length > LINES_MAX };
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
  const field = format === "kubernetes" && line.match(/^([ -]*)([\w./-]+)(:(?: .*)?)$/s);
  if (field) return [field[1], make("span", "json-name", field[2]), field[3]];
  const parts = format === "json" && line.match(/^( *)("[^"\\]*(?:\\.[^"\\]*)*"(?=: ))?(: )?(.*?)(,?)$/s);
  if (!parts) return [line];
  const [, indent, name = "", colon = "", value, comma] = parts;
  const kind = value.startsWith('"') ? "json-text" : /^[\w-]/.test(value) ? "json-word" : "";
  return [indent, make("span", "json-name", name), colon, make("span", kind, value), comma];
}

const remark = (text) => make("div", "remark", text);

export function showRemark(place, text) {
  place.replaceChildren(remark(text));
}

export function showValue(place, value, readable, format) {
  const { lines, isCut } = linesOf(value, readable, format);
  place.dataset.format = format;
  place.replaceChildren(...(value ? lines.map((line) => make("div", "", ...highlighted(line, format))) : [remark("The value is empty.")]));
  if (isCut) place.append(remark("The value is truncated. Download it to see all of it."));
}

/** The element and the class for each sign of a line in a difference. */
const SIGNS = { "": ["div", "same"], "-": ["del", "removed"], "+": ["ins", "added"], "...": ["div", "gap"] };

export function showDifferences(place, lines) {
  place.replaceChildren(...lines.map(({ sign = "", text = "" }) => make(...SIGNS[sign], text)));
}
