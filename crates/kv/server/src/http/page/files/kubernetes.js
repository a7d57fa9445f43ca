// Converts a Kubernetes object to JSON. The API server stores most of them as protobuf, after a prefix of four bytes.
//
// Only the metadata, which all kinds share, is decoded with field names. Other fields are shown by number.

import { escaped, toText } from "./bytes.js";

const PREFIX = "k8s\0";
const DEPTH_MAX = 24;
const [VARINT, FIXED_64, BYTES, FIXED_32] = [0, 1, 2, 5];

/** Types of fields. A message is an object with a name, and perhaps a type, for each number. */
const [TEXT, TIME, MAP] = ["text", "time", "map"];
const OWNER = { 1: ["kind"], 3: ["name"], 4: ["uid"], 5: ["apiVersion"], 6: ["controller"], 7: ["blockOwnerDeletion"] };
const MANAGER = {
  1: ["manager"], 2: ["operation"], 3: ["apiVersion"], 4: ["time", TIME], 6: ["fieldsType"], 7: ["fieldsV1"], 8: ["subresource"],
};
const METADATA = {
  1: ["name"], 2: ["generateName"], 3: ["namespace"], 4: ["selfLink"], 5: ["uid"], 6: ["resourceVersion"], 7: ["generation"],
  8: ["creationTimestamp", TIME], 9: ["deletionTimestamp", TIME], 10: ["deletionGracePeriodSeconds"],
  11: ["labels", MAP], 12: ["annotations", MAP], 13: ["ownerReferences", OWNER], 14: ["finalizers"], 17: ["managedFields", MANAGER],
};
const TYPE = { 1: ["apiVersion", TEXT], 2: ["kind", TEXT] };
const OBJECT = { 1: ["metadata", METADATA] };
const WITH_DATA = { ...OBJECT, 2: ["data", MAP] };

/** Returns a value as JSON, or null if it is not a Kubernetes object. */
export function kubernetesJson(value) {
  const envelope = value.startsWith(PREFIX) && fieldsOf(value.slice(PREFIX.length));
  const [type, object] = [1, 2].map((number) => envelope && fieldsOf(bytesIn(envelope, number)));
  if (!type || !object || !bytesIn(type, 2)) return null;
  const hasData = bytesIn(type, 1) === "v1" && ["ConfigMap", "Secret"].includes(bytesIn(type, 2));
  return `{${[...membersOf(type, TYPE, 0), ...membersOf(object, hasData ? WITH_DATA : OBJECT, 0)]}}`;
}

/** Returns the number and the content of each field, or null if the bytes are not a protobuf message. */
function fieldsOf(data) {
  let at = 0;
  const integer = () => {
    for (let [sum, shift] = [0n, 0n]; shift < 70n && at < data.length; shift += 7n) {
      const byte = data.charCodeAt(at++);
      sum |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return sum;
    }
    return null;
  };
  const bytes = (length) => (length !== null && at + Number(length) <= data.length ? data.slice(at, (at += Number(length))) : null);
  const readers = { [VARINT]: integer, [FIXED_64]: () => bytes(8), [BYTES]: () => bytes(integer()), [FIXED_32]: () => bytes(4) };
  const fields = [];
  while (at < data.length) {
    const tag = integer() ?? 0n;
    const content = tag >= 8n ? (readers[tag & 7n]?.() ?? null) : null;
    if (content === null) return null;
    fields.push({ number: Number(tag >> 3n), content });
  }
  return fields;
}

function bytesIn(fields, number) {
  return fields.find((field) => field.number === number && typeof field.content === "string")?.content ?? "";
}

/** Returns the members of a JSON object. A repeated field becomes a list, and an empty one is left out. */
function membersOf(fields, schema, depth) {
  const contents = new Map();
  for (const { number, content } of fields.filter((field) => field.content !== "")) {
    if (!contents.has(number)) contents.set(number, []);
    contents.get(number).push(content);
  }
  return [...contents].map(([number, all]) => {
    const [name = number, type = {}] = schema[number] ?? [];
    const entries = type === MAP && all.map((content) => typeof content === "string" && fieldsOf(content));
    if (entries && entries.every(Boolean)) {
      return `"${name}":{${entries.map((entry) => `${quoted(bytesIn(entry, 1))}:${quoted(bytesIn(entry, 2))}`)}}`;
    }
    const values = all.map((content) => jsonOf(content, type, depth));
    return `"${name}":${values.length > 1 ? `[${values}]` : values}`;
  });
}

function jsonOf(content, type, depth) {
  if (typeof content === "bigint") return BigInt.asIntN(64, content);
  // Text and messages look alike on the wire, but only the latter usually have control characters.
  const fields = type !== TEXT && depth < DEPTH_MAX && /[\0-\x1f]/.test(content) && fieldsOf(content);
  if (!fields) return quoted(content);
  const date = type === TIME && new Date(1000 * Number(fields.find((field) => field.number === 1)?.content));
  if (date && !Number.isNaN(date.getTime())) return `"${date.toISOString().replace(".000", "")}"`;
  return `{${membersOf(fields, typeof type === "object" ? type : {}, depth + 1)}}`;
}

function quoted(data) {
  return JSON.stringify(toText(data) ?? escaped(data));
}
