// Sends requests to the server with the user's authentication token.
//
// The token is sent in a header rather than a cookie, so a page of another site cannot make the browser send it.

const TOKEN = "token";
const NOTE = "note";

/** A request that has failed. `status` is 0 if there was no response. */
export class Failure extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

export function hasToken() {
  return sessionStorage.getItem(TOKEN) !== null;
}

/** Reloads the page with this token. */
export function beginLogin(token) {
  sessionStorage.setItem(TOKEN, token);
  location.reload();
}

/** Discards the token and all loaded data. The page then shows the login form with this note. */
export function endLogin(note) {
  sessionStorage.removeItem(TOKEN);
  sessionStorage.setItem(NOTE, note);
  location.reload();
}

/** Returns and clears the note that `endLogin` has left. */
export function takeNote() {
  const note = sessionStorage.getItem(NOTE);
  sessionStorage.removeItem(NOTE);
  return note;
}

/** Like `fetch`. A request with a body is a POST. */
export function request(path, options = {}) {
  // A form of another site cannot send this type.
  const headers = options.body ? { "content-type": "application/octet-stream" } : {};
  // `raft top` excludes the console's own reads.
  headers["raft-console"] = "true";
  if (hasToken()) headers.authorization = sessionStorage.getItem(TOKEN);
  // The server checks the origin of a POST.
  const fixed = { headers, cache: "no-store", referrerPolicy: "same-origin" };
  return fetch(path, { method: options.body ? "POST" : "GET", ...options, ...fixed });
}

/** Fetches JSON from a path, or posts `message` and returns the response. Throws a `Failure`. */
export async function ask(path, message) {
  let response, text;
  try {
    response = await request(path, { body: JSON.stringify(message) });
    text = await response.text();
  } catch {
    throw new Failure(0, "the server is not responding");
  }
  if (response.ok) return JSON.parse(text);
  const error = text.startsWith("{") ? JSON.parse(text).error : text.trim();
  const reason = decodeURIComponent(response.headers.get("raft-reason") ?? "");
  // etcd's API has no dedicated status code for missing credentials.
  throw new Failure(error === "etcdserver: user name is empty" ? 401 : response.status, reason || (error.what ?? error));
}
