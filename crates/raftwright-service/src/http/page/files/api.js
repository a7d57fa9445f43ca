// Requests to the server, with the token of the login.
//
// The token travels in a header and is no cookie, so a page of another site cannot make the browser send it.

const TOKEN = "token";
const NOTE = "note";

/** A request that has failed. `status` is 0 if there was no answer. */
export class Failure extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export function hasToken() {
  return sessionStorage.getItem(TOKEN) !== null;
}

/** Starts the page again with this token. */
export function beginLogin(token) {
  sessionStorage.setItem(TOKEN, token);
  location.reload();
}

/** Forgets the token and all that it has shown. The page then asks for a login, with this note. */
export function endLogin(note) {
  sessionStorage.removeItem(TOKEN);
  sessionStorage.setItem(NOTE, note);
  location.reload();
}

/** The note of `endLogin`, once. */
export function takeNote() {
  const note = sessionStorage.getItem(NOTE);
  sessionStorage.removeItem(NOTE);
  return note;
}

/** Like `fetch`. A request with a body is a POST. */
export function request(path, options = {}) {
  // A form of another site cannot send this type.
  const headers = options.body ? { "content-type": "application/octet-stream" } : {};
  // `raft top` leaves out the reads of the console.
  headers["raft-console"] = "true";
  if (hasToken()) headers.authorization = sessionStorage.getItem(TOKEN);
  // The server wants to know the origin of a POST.
  const fixed = { headers, cache: "no-store", referrerPolicy: "same-origin" };
  return fetch(path, { method: options.body ? "POST" : "GET", ...options, ...fixed });
}

/** The JSON at a path, or the answer to a message. Throws a `Failure`. */
export async function ask(path, message) {
  let response, text;
  try {
    response = await request(path, { body: JSON.stringify(message) });
    text = await response.text();
  } catch {
    throw new Failure(0, "the server does not answer");
  }
  if (response.ok) return JSON.parse(text);
  const error = text.startsWith("{") ? JSON.parse(text).error : text.trim();
  const reason = decodeURIComponent(response.headers.get("raft-reason") ?? "");
  // etcd's API has no status of its own for a missing login.
  throw new Failure(error === "etcdserver: user name is empty" ? 401 : response.status, reason || (error.what ?? error));
}
