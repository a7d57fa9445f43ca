// Keys and values are bytes. Here they are strings with one character for each byte, as `atob` returns them.

/** The maximum number of characters shown for a key, which may have millions. */
const KEY_SHOWN_MAX = 300;

/** The longest key that is put into a URL. Longer keys are referenced by a number. */
const LINKED_MAX = 8000;
const longKeys = [];

/** Matches a multi-byte UTF-8 character, or a byte that is not plain ASCII. */
const UNUSUAL = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]/g;

/** Matches characters that are invisible or that change the direction of the text. */
const INVISIBLE = /[\p{C}\p{Zl}\p{Zp}]/u;

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function toArray(data) {
  const array = new Uint8Array(data.length);
  for (let at = 0; at < data.length; at += 1) array[at] = data.charCodeAt(at);
  return array;
}

/** Decodes bytes as UTF-8. Returns null if they are invalid. */
export function toText(data) {
  try {
    return decoder.decode(toArray(data));
  } catch {
    return null;
  }
}

export function fromText(text) {
  return Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");
}

export function toHex(byte) {
  return byte.charCodeAt(0).toString(16).padStart(2, "0");
}

/** Formats bytes as text, escaping unprintable ones like `\xff`. The characters in `kept` are not escaped. */
export function escaped(data, kept = "") {
  return data.replace(UNUSUAL, (part) => {
    const letter = toText(part);
    const isPlain = letter && (kept.includes(letter) || !INVISIBLE.test(letter));
    return isPlain ? letter : [...part].map((byte) => `\\x${toHex(byte)}`).join("");
  });
}

/** Formats a key. Different keys look different, unless they are very long. */
export function keyText(key) {
  return escaped(key.slice(0, KEY_SHOWN_MAX).replaceAll("\\", "\\\\")) + (key.length > KEY_SHOWN_MAX ? "…" : "");
}

/** Returns the URL of a key. */
export function keyLink(key) {
  if (key.length <= LINKED_MAX) return `#keys/${key.replace(/[^\w/.-]/g, (byte) => `%${toHex(byte)}`)}`;
  if (!longKeys.includes(key)) longKeys.push(key);
  return `#keys/~${longKeys.indexOf(key)}~`;
}

/** Returns the key that such a URL's argument refers to. */
export function linkedKey(argument) {
  const long = longKeys[argument.match(/^~(\d+)~$/)?.[1]];
  return long ?? argument.replace(/%([\da-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
}

/** Formats a lease ID like `etcdctl`. etcd's API returns it as a signed integer. */
export function leaseText(id) {
  return BigInt.asUintN(64, BigInt(id)).toString(16).padStart(16, "0");
}

/** Formats a count with its noun: `1 key`, `2,000 keys`. */
export function counted(count, word) {
  return `${Number(count).toLocaleString("en")} ${word}${Number(count) === 1 ? "" : "s"}`;
}
