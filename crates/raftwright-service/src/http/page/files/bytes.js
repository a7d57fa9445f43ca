// Keys and values are bytes. Here they are strings with one character for each byte, as `atob` returns them.

/** Characters of a key that are shown. A key may have millions. */
const KEY_SHOWN_MAX = 300;

/** Longest key that fits into an address. Longer ones are numbered. */
const LINKED_MAX = 8000;
const longKeys = [];

/** A character of UTF-8 with several bytes, or a byte that is no plain ASCII. */
const UNUSUAL = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -~]/g;

/** Characters that are not seen, or that change the direction of the text. */
const INVISIBLE = /[\p{C}\p{Zl}\p{Zp}]/u;

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function toArray(data) {
  const array = new Uint8Array(data.length);
  for (let at = 0; at < data.length; at += 1) array[at] = data.charCodeAt(at);
  return array;
}

/** The text of some bytes; null if they are not UTF-8. */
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

/** Bytes as text, with `\xff` for those that could not be read otherwise. The characters in `kept` stay. */
export function escaped(data, kept = "") {
  return data.replace(UNUSUAL, (part) => {
    const letter = toText(part);
    const isPlain = letter && (kept.includes(letter) || !INVISIBLE.test(letter));
    return isPlain ? letter : [...part].map((byte) => `\\x${toHex(byte)}`).join("");
  });
}

/** A key as text. Different keys look different, unless they are very long. */
export function keyText(key) {
  return escaped(key.slice(0, KEY_SHOWN_MAX).replaceAll("\\", "\\\\")) + (key.length > KEY_SHOWN_MAX ? "…" : "");
}

/** The address of a key. */
export function keyLink(key) {
  if (key.length <= LINKED_MAX) return `#keys/${key.replace(/[^\w/.-]/g, (byte) => `%${toHex(byte)}`)}`;
  if (!longKeys.includes(key)) longKeys.push(key);
  return `#keys/~${longKeys.indexOf(key)}~`;
}

/** The key in the argument of such an address. */
export function linkedKey(argument) {
  const long = longKeys[argument.match(/^~(\d+)~$/)?.[1]];
  return long ?? argument.replace(/%([\da-f]{2})/gi, (_, hex) => String.fromCharCode(parseInt(hex, 16)));
}

/** The id of a lease as `etcdctl` shows it. etcd's API has it with a sign. */
export function leaseText(id) {
  return BigInt.asUintN(64, BigInt(id)).toString(16).padStart(16, "0");
}

/** `1 key`, `2,000 keys`. */
export function counted(count, word) {
  return `${Number(count).toLocaleString("en")} ${word}${Number(count) === 1 ? "" : "s"}`;
}
